// Package holdfastpb has the generated messages and gRPC stubs of Holdfast's public API, except those in
// its subpackages authpb and recoverypb. Use them for what the SDK does not cover, such as creating a
// keyspace, with the connection that Client.Conn returns. Do not generate a second copy: a program that
// has two fails at its start.
//
// The services are described in docs/reference/grpc.md of the repository.
package holdfastpb
