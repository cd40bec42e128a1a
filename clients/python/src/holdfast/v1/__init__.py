"""The generated messages and stubs of the gRPC API. Use them with `Client.channel`."""
