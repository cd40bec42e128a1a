package main

import (
	"fmt"
	"path/filepath"
	"strings"
	"time"

	"holdfast/conformance/migration"
)

// migrationPrefix begins the names of the suites of package migration, and of no others.
const migrationPrefix = "migration"

// runMigrations runs the selected suites of package migration, which start their own servers.
func runMigrations(o *options, r *report) {
	current := migration.Release{
		Version: "3.7", Server: o.etcd, Etcdctl: o.etcdctl, Restorer: o.etcdutl}
	oldEtcdctl := filepath.Join(filepath.Dir(o.etcdOld), "etcdctl")
	old := migration.Release{
		Version: "3.4", Server: o.etcdOld, Etcdctl: oldEtcdctl, Restorer: oldEtcdctl}
	for _, c := range migration.Cases(o.holdfast, o.folder, current, old) {
		if !strings.Contains(c.Name, o.only) {
			continue
		}
		if c.Release.Server == "" {
			r.add(c.Name, result{skipped: "needs etcd 3.4: set OLD_ETCD, or install micromamba"}, 0)
			continue
		}
		begun := time.Now()
		outcome := c.Run()
		r.add(c.Name, result{compared: outcome.Checks, differences: outcome.Failures},
			time.Since(begun))
		for _, note := range outcome.Notes {
			fmt.Printf("    %s\n", note)
		}
	}
}
