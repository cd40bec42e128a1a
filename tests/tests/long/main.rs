//! Tests of real processes for `make test-long`: they are slow, or need the example programs.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod alerts;
// The same authority as in the tests of the crate that encrypts.
#[allow(clippy::unwrap_used)]
#[path = "../../../crates/base/runtime/tests/all/authority.rs"]
mod authority;
mod backup_jobs;
mod balance;
mod bank;
mod behaviours;
mod borders;
mod checkout;
mod clocks;
mod clones;
mod crashes;
mod cut_off;
mod damage;
mod disasters;
mod disk;
mod dropping;
mod encryption;
mod etcd_crashes;
mod etcd_large;
mod etcd_migration;
mod etcd_switch;
mod examples;
mod file_conventions;
mod fixtures;
mod founding;
mod gaps;
mod health;
mod holders;
mod journal;
mod json;
mod keyspaces;
mod late_maps;
mod leaders;
mod local;
mod logs;
mod lost_volumes;
mod manual;
mod memory;
mod metrics;
mod minority;
mod monitoring;
mod newest;
mod object_store;
mod one_way;
mod overheard;
mod panics;
mod pauses;
mod readiness;
mod reclaim;
mod recovery;
mod released;
mod released_backups;
#[path = "../../released/types-426d5f07.rs"]
mod released_types_426d5f07;
#[path = "../../released/types-7ea52f5a.rs"]
mod released_types_7ea52f5a;
mod released_with_users;
mod removals;
mod replacement;
mod request_limits;
mod restarts;
mod restores;
mod roles;
mod runbook;
mod sdks;
mod semaphores;
mod slow_requests;
mod small_files;
mod snapshots;
mod splits;
mod stale_survivors;
#[path = "../../e2e/tests/support/mod.rs"]
mod support;
mod tenant_commands;
mod tenants;
mod torture;
mod ttl;
mod turnover;
mod undelete;
mod workloads;
