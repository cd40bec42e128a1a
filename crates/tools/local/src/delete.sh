# Deletes the local cluster in the folder $1, whose nodes have to be stopped, and nothing else.
# For `make`, if `holdfast local wipe` is not built.
encrypted=
for folder in "$1"/certs/node[1-9] "$1"/certs/node[1-9][0-9]; do
	[ -d "$folder" ] || continue
	encrypted=1
	rm -f "$folder/node.crt" "$folder/node.key" "$folder/ca.crt" || exit
done
# Without certificates of nodes, the others there are not those of the cluster.
if [ -n "$encrypted" ]; then
	for name in client.crt client.key ca.key ca.crt; do
		rm -f "$1/certs/$name" || exit
	done
fi
for node in "$1"/n[1-9] "$1"/n[1-9][0-9]; do
	[ -f "$node/holdfast.toml" ] || continue
	rm -rf "$node/data" && rm -f "$node/log" "$node/pid" "$node/settings" || exit
	# Last, so that an interrupted deletion can be repeated.
	rm -f "$node/holdfast.toml" || exit
done
# Folders stay if they contain other files.
rmdir "$1"/certs/node[1-9] "$1"/certs/node[1-9][0-9] "$1/certs" 2>/dev/null
rmdir "$1"/n[1-9] "$1"/n[1-9][0-9] "$1" 2>/dev/null
[ ! -d "$1" ] || echo "the cluster was deleted; $1 was kept because it contains other files" >&2
