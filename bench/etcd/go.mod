module holdfast/bench-etcd

go 1.26
