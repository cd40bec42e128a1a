// Command generate writes the messages and gRPC stubs of the public API. It needs no protoc, and
// is a module of its own so that users of the SDK do not depend on the compiler.
//
// Usage: generate PROTO_DIRECTORY OUTPUT_DIRECTORY
package main

import (
	"bytes"
	"context"
	"errors"
	"log"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/bufbuild/protocompile"
	gengo "google.golang.org/protobuf/cmd/protoc-gen-go/internal_gengo"
	"google.golang.org/protobuf/compiler/protogen"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/types/pluginpb"
)

// The files of the public API. A file follows those that it imports.
var names = []string{
	"holdfast/v1/common.proto", "holdfast/v1/kv.proto", "holdfast/v1/session.proto",
	"holdfast/v1/backup.proto", "holdfast/v1/cluster.proto", "holdfast/v1/auth.proto",
	"holdfast/v1/recovery.proto",
}

// The parameters of the plugins. A program may have its own stubs of auth.proto, which imports nothing,
// so neither that file nor one that imports it may be in the package that the SDK links.
const (
	root       = "holdfast.example/holdfast/holdfastpb"
	parameters = "module=" + root +
		",Mholdfast/v1/auth.proto=" + root + "/authpb;authpb" +
		",Mholdfast/v1/recovery.proto=" + root + "/recoverypb;recoverypb"
)

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: generate PROTO_DIRECTORY OUTPUT_DIRECTORY")
	}
	if err := generate(os.Args[1], os.Args[2]); err != nil {
		log.Fatal(err)
	}
}

func generate(source, output string) error {
	// Comments are left out, so that editing one does not outdate the generated code.
	compiler := protocompile.Compiler{Resolver: &protocompile.SourceResolver{ImportPaths: []string{source}}}
	files, err := compiler.Compile(context.Background(), names...)
	if err != nil {
		return err
	}
	request := &pluginpb.CodeGeneratorRequest{FileToGenerate: names, Parameter: proto.String(parameters)}
	for _, file := range files {
		request.ProtoFile = append(request.ProtoFile, protodesc.ToFileDescriptorProto(file))
	}
	plugin, err := protogen.Options{}.New(request)
	if err != nil {
		return err
	}
	for _, file := range plugin.Files {
		gengo.GenerateFile(plugin, file)
	}
	stubs, err := generateStubs(request)
	if err != nil {
		return err
	}
	return errors.Join(write(plugin.Response(), output), write(stubs, output))
}

// generateStubs runs gRPC's plugin, which is available only as a command.
func generateStubs(request *pluginpb.CodeGeneratorRequest) (*pluginpb.CodeGeneratorResponse, error) {
	input, err := proto.Marshal(request)
	if err != nil {
		return nil, err
	}
	command := exec.Command("go", "tool", "protoc-gen-go-grpc")
	command.Stdin, command.Stderr = bytes.NewReader(input), os.Stderr
	output, err := command.Output()
	if err != nil {
		return nil, err
	}
	response := &pluginpb.CodeGeneratorResponse{}
	return response, proto.Unmarshal(output, response)
}

func write(response *pluginpb.CodeGeneratorResponse, output string) error {
	if response.Error != nil {
		return errors.New(response.GetError())
	}
	for _, file := range response.File {
		path := filepath.Join(output, file.GetName())
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			return err
		}
		if err := os.WriteFile(path, []byte(file.GetContent()), 0o644); err != nil {
			return err
		}
	}
	return nil
}
