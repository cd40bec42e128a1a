//! Leases with keys in another range. Lease 7 is in the lower half of the ring, like the key `b`,
//! and the key `a` is in the upper one.

use holdfast_kv::At;
use holdfast_model::LeaseId;

use super::*;
use crate::splits::{fingerprint, split};
use crate::world::install_snapshot;

fn sweeps(world: &World) -> Vec<u64> {
    world.reader().sweeps().iter().map(|id| id.0).collect()
}

fn has_key(world: &World, key: &'static str) -> bool {
    world.reader().get(&key.into(), At::Current).expect("get").is_some()
}

fn has_lease(world: &World) -> bool {
    world.reader().lease(LeaseId(7)).expect("lease").is_some()
}

fn attach(home: &mut World, part: &mut World, key: &str) -> Result<(), Refusal> {
    commit(home, part, &txn(&format!("then put:{key}=1:lease=7:remote attach:7:{key}"))).map(drop)
}

#[test]
fn key_that_a_split_separates_from_its_lease_is_swept() {
    let mut lower = range_with(Span::ALL);
    run(&mut lower, "grant 7 9s; put a=1 lease=7; put b=1 lease=7");
    let mut upper = split(&mut lower, 2);
    let unbind = txn("then ended:7 unbind:7:a detach:7:a");
    assert_eq!(commit(&mut lower, &mut upper, &unbind), Err(Refusal::LeaseExists));
    run(&mut lower, "revoke 7");
    assert_eq!((sweeps(&lower), has_key(&upper, "a")), (vec![7], true));
    commit(&mut lower, &mut upper, &unbind).unwrap();
    run(&mut lower, "endsweep 7");
    assert_eq!([has_key(&upper, "a"), has_key(&lower, "b"), has_lease(&lower)], [false; 3]);
    assert!(sweeps(&lower).is_empty());
}

#[test]
fn key_is_not_stored_unless_its_lease_is_live() {
    let [mut home, mut part] = halves();
    assert_eq!(attach(&mut home, &mut part, "a"), Err(Refusal::LeaseNotFound));
    run(&mut home, "grant 7 9s");
    attach(&mut home, &mut part, "{a}").unwrap();
    run(&mut home, "revoke 7");
    assert_eq!(attach(&mut home, &mut part, "a"), Err(Refusal::LeaseNotFound));
    assert!(!has_key(&part, "a"));
}

#[test]
fn live_lease_is_swept_whenever_its_attachments_have_doubled() {
    let [mut home, mut part] = halves();
    run(&mut home, "grant 7 9s");
    let mut due_at = Vec::new();
    for count in 1..=300 {
        attach(&mut home, &mut part, &format!("{{a}}{count}")).unwrap();
        if sweeps(&home) == [7] {
            due_at.push(count);
            run(&mut home, "endsweep 7");
        }
    }
    assert_eq!(due_at, [64, 128, 256]);
}

#[test]
fn sweeps_survive_a_restart_and_a_snapshot() {
    let ([mut home, mut part], [mut receiver, _]) = (halves(), halves());
    run(&mut home, "grant 7 9s");
    attach(&mut home, &mut part, "a").unwrap();
    run(&mut home, "revoke 7");
    home.flush();
    install_snapshot(&home.machine, &mut receiver.machine, &receiver.disk);
    let mut home = home.after_power_cut(1);
    assert_eq!([sweeps(&home), sweeps(&receiver)], [[7], [7]]);
    assert_eq!(fingerprint(&receiver), fingerprint(&home));

    commit(&mut home, &mut part, &txn("then ended:7 unbind:7:a detach:7:a")).unwrap();
    run(&mut home, "endsweep 7");
    home.flush();
    assert!(sweeps(&home.after_power_cut(1)).is_empty());
}

#[test]
fn split_leaves_each_sweep_to_the_range_of_its_lease() {
    let [mut lower, _] = halves();
    let high = LeaseId::new(position(b"b"), 1).0;
    for lease in [7, high] {
        let attach = format!("decide {lease} 1 yes then attach:{lease}:a");
        run(&mut lower, &format!("grant {lease} 9s; {attach}; revoke {lease}"));
    }
    assert_eq!(sweeps(&lower), [7, high]);
    let upper = split(&mut lower, 2);
    assert_eq!([sweeps(&lower), sweeps(&upper)], [[7], [high]]);
}
