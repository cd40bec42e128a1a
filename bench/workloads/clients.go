package main

// compareClients sends the puts of etcd's Go client and of the Go SDK to the same Holdfast cluster.
func compareClients(s *session) {
	c := s.startHoldfast(3)
	all := s.alternate(
		c.loops(s.writers, s.etcdPut(s.etcdClient(c.endpoints...), putKeys)),
		c.loops(s.writers, s.sdkPut(s.sdk(c.createKeyspace(1), c.endpoints...), putKeys)),
		c.loops(s.writers, s.sdkPut(s.sdk(c.createKeyspace(8), c.endpoints...), putKeys)),
	)
	for i, name := range []string{"etcd's client", "Go SDK on 1 range", "Go SDK on 8 ranges"} {
		if i > 0 {
			s.compare("Puts of the "+name, "/s", all[i].rate(), "etcd's client", all[0].rate(), limit{})
		}
		client := all[i].each(func(s sample) float64 { return s.client * 1e6 / float64(s.operations) })
		s.report("Client CPU time, "+name, "µs", client, limit{})
		s.report("Server CPU time, "+name, "µs", all[i].cpu(), limit{})
	}
}
