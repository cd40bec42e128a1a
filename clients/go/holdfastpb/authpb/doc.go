// Package authpb has the generated messages and gRPC stubs of the Auth service, which logs in and manages
// users and roles. Use them with the connection that Client.Conn returns.
package authpb
