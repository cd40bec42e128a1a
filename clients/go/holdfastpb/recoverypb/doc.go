// Package recoverypb has the generated messages and gRPC stubs of the Recovery service. Use them with the
// connection that Client.Conn returns.
package recoverypb
