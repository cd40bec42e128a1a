package migration

import (
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"holdfast/conformance/access"
	"holdfast/conformance/rig"
)

// slowSwitch is longer than a suspended keyspace otherwise holds a request back.
const slowSwitch = 8 * time.Second

// requestsDuringSwitch logs in and writes before the resume, as a client that never retries.
func (s setup) requestsDuringSwitch(t *rig.T) {
	c := s.newSmallScene(t, root)
	connection, err := grpc.NewClient(c.holdfast.Endpoints[0],
		grpc.WithTransportCredentials(access.Credentials()))
	t.Must("connect", err)
	t.Cleanup(connection.Close)
	written := make(chan error, 1)
	c.switchSlowly(func() {
		login, err := pb.NewAuthClient(connection).Authenticate(t.Ctx,
			&pb.AuthenticateRequest{Name: alice.Name, Password: alice.Password})
		t.Must("log in during the switch", err)
		ctx := metadata.AppendToOutgoingContext(t.Ctx, "token", login.Token)
		go func() {
			written <- errorOf(pb.NewKVClient(connection).Put(ctx, &pb.PutRequest{Key: []byte("inbox")}))
		}()
	})
	t.Must("write during the switch", <-written)
	c.awaitKey("inbox")
}

// jetcd keeps a watch of the Java client open, which has to log in again.
func (s setup) jetcd(t *rig.T, java []string) {
	c := s.newSmallScene(t, root)
	watching := t.Start(access.Variables(), "java",
		append(java, rig.URLs(c.address.Endpoints, ","), root.Name, root.Password, "held")...)
	await := func(value string) {
		t.Until("jetcd sees the value "+value, func() bool {
			watching.MustRun()
			return strings.Contains(watching.Tail(), "value: "+value)
		})
	}
	await("by the first client")
	c.switchSlowly(func() {})
	t.Must("put", errorOf(t.Client(c.holdfast.Endpoints, root).Put(t.Ctx, "held", "in Holdfast")))
	await("in Holdfast")
}

// switchSlowly cuts over with a switch that moves the clients long before it returns.
func (c *scene) switchSlowly(meanwhile func()) {
	cut := c.holdfast.CutOver(c.etcd.Endpoints, c.login)
	cut.AwaitSwitch()
	c.address.PointAt(c.holdfast.Endpoints)
	c.etcd.KillAll()
	meanwhile()
	time.Sleep(slowSwitch)
	cut.Finish()
}
