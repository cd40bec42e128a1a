package main

import (
	"errors"
	"path/filepath"
	"time"

	"holdfast/conformance/cluster"
	"holdfast/conformance/differ"
)

// replayPortBase is far from etcd's default ports, which may be in use on a developer's machine.
const replayPortBase = 23_700

// replay compares Holdfast with a recording of etcd's responses to the scripts. If the options name
// an etcd, it compares with that instead, and writes the recording anew.
func replay(o *options, r *report) (err error) {
	holdfast, err := cluster.Holdfast(o.holdfast, filepath.Join(o.folder, "holdfast"), holdfastNodes, replayPortBase)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, holdfast.Stop()) }()
	recording := differ.Recording{}
	compare := func(connect func() (*differ.Differ, error)) {
		for _, suite := range scripts(o.scripts, 0, 0, connect) {
			begun := time.Now()
			r.add(suite.name, suite.run(), time.Since(begun))
		}
	}
	if o.etcd == "" {
		if err = recording.Load(o.recording); err == nil {
			compare(func() (*differ.Differ, error) { return recording.Replay(holdfast) })
		}
		return err
	}
	etcd, err := cluster.Etcd(o.etcd, filepath.Join(o.folder, "etcd"), 1, replayPortBase+30)
	if err != nil {
		return err
	}
	compare(func() (*differ.Differ, error) { return recording.Record(etcd, holdfast) })
	return errors.Join(etcd.Stop(), recording.Save(o.recording))
}
