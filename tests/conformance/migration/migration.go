// Package migration moves data between real etcd servers and Holdfast, with `holdfast etcd` and
// etcd's own tools, and compares what clients see before and after.
//
// Every case starts its own servers, so the cases run one at a time.
package migration

import (
	"path/filepath"

	"holdfast/conformance/access"
	"holdfast/conformance/rig"
)

// The servers of a case listen on the ports above these.
const (
	etcdPorts     = 2600
	exportPorts   = 2620
	snapshotPorts = 2625
	holdfastPorts = 2640
	// members is the size of both clusters in a live migration.
	members = 3
)

// Release is the binaries of one version of etcd.
type Release struct {
	// Version is its name in the names of cases, such as "3.7".
	Version string
	// Server is etcd, or empty if this version is not installed.
	Server string
	// Etcdctl saves snapshots.
	Etcdctl string
	// Restorer checks and restores snapshots: etcdutl, or etcdctl in version 3.4.
	Restorer string
}

// Case is one test.
type Case struct {
	// Name begins with "migration".
	Name string
	// Missing is the reason why it cannot run, or empty.
	Missing string
	// Run runs it.
	Run func() rig.Outcome
}

// setup is the binaries that a case uses.
type setup struct {
	Release
	holdfast string
}

// Cases lists all cases. They keep their files below directory. The first release is the newest.
// java has the arguments that run Watching.java, if it can be run.
func Cases(holdfast, directory string, releases []Release, java []string) []Case {
	of := func(name string, release Release, body func(setup, *rig.T)) Case {
		c := Case{Name: "migration " + name + " " + release.Version, Run: func() rig.Outcome {
			return rig.Run(filepath.Join(directory, "migration"), func(t *rig.T) {
				body(setup{release, holdfast}, t)
			})
		}}
		if release.Server == "" {
			c.Missing = "needs etcd " + release.Version + ": add its path to OLD_ETCD"
		}
		return c
	}
	secured := func(c Case) Case {
		run := c.Run
		c.Run = func() (outcome rig.Outcome) {
			err := access.During(filepath.Join(directory, "certs"), func() { outcome = run() })
			if err != nil {
				outcome.Failures = append(outcome.Failures, err.Error())
			}
			return outcome
		}
		return c
	}
	var all []Case
	for _, release := range releases {
		all = append(all,
			of("round trip", release, setup.roundTrip),
			of("import", release, setup.refusalsAndPlainImport),
			of("live", release, func(s setup, t *rig.T) { s.live(t, rig.Login{}) }),
			of("failures", release, setup.failures),
			of("alarm", release, setup.changesUnderAlarm),
			of("holders", release, func(s setup, t *rig.T) { s.holdersOnTwoPorts(t, false) }),
			secured(of("holders TLS", release, setup.holdersOnThreeMembers)))
	}
	current := releases[0]
	jetcd := of("jetcd", current, func(s setup, t *rig.T) { s.jetcd(t, java) })
	if java == nil {
		jetcd.Missing = "needs a JDK with Maven"
	}
	return append(all, jetcd,
		secured(of("live TLS", current, func(s setup, t *rig.T) { s.live(t, root) })),
		secured(of("access", current, setup.certificatesAndRoles)),
		of("holders again", current, func(s setup, t *rig.T) { s.holdersOnTwoPorts(t, true) }),
		of("ports", current, setup.portsOfKeyspace),
		of("logins", current, setup.requestsDuringSwitch),
		of("abort", current, setup.abortWithBothAddresses),
		of("way back", current, setup.thereAndBackAndThere),
		of("repeat", current, setup.abortAndContinue),
		of("pause", current, setup.pause))
}
