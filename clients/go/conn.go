package holdfast

import "google.golang.org/grpc"

// Conn returns a connection for the stubs of package holdfastpb.
func (c *Client) Conn() grpc.ClientConnInterface { return c.pick().conn }
