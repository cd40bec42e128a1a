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

// oldVersions are the further versions of etcd that migrations are tested with.
var oldVersions = [...]string{"3.6", "3.5", "3.4"}

// runMigrations runs the selected suites of package migration, which start their own servers.
func runMigrations(o *options, r *report) {
	releases := []migration.Release{
		{Version: "3.7", Server: o.etcd, Etcdctl: o.etcdctl, Restorer: o.etcdutl}}
	for i, version := range oldVersions {
		tools := filepath.Dir(o.etcdOld[i])
		release := migration.Release{Version: version, Server: o.etcdOld[i], Etcdctl: o.etcdctl,
			Restorer: filepath.Join(tools, "etcdutl")}
		if version == "3.4" {
			release.Etcdctl = filepath.Join(tools, "etcdctl")
			release.Restorer = release.Etcdctl
		}
		releases = append(releases, release)
	}
	var java []string
	if o.java != "" {
		java = []string{
			"-cp", filepath.Join(o.java, "*"), filepath.Join(o.clients, "java", "Watching.java")}
	}
	for _, c := range migration.Cases(o.holdfast, o.folder, releases, java) {
		if !strings.Contains(c.Name, o.only) {
			continue
		}
		if c.Missing != "" {
			r.add(c.Name, result{skipped: c.Missing}, 0)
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
