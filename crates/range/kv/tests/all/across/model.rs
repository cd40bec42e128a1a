//! A transaction that is divided over two ranges equals the same transaction in one range.
//!
//! Other writes arrive between its phases. The single range gets those that no claim refuses, and
//! runs the transaction at the moment of `Decide`.

use holdfast_env::sim::SimDisk;
use holdfast_kv::{At, Entry, Limits, ScanRequest, TxnResult, validate};
use holdfast_model::{LeaseId, Revision};

use super::*;
use crate::world::{open_tiny, run_jobs};

const SEEDS: u64 = 40;
const ROUNDS: u64 = 60;

#[test]
fn divided_transactions_equal_undivided_ones() {
    let mut commits = 0;
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let [home, part] = halves();
        let mut scene = Scene { home, part, single: range_with(Span::ALL), dice: Dice(seed) };
        for id in 1..=ROUNDS {
            commits += u64::from(scene.transact(id));
            scene.compare_states();
        }
        for world in [scene.home, scene.part] {
            check_follower(&world, 1 + scene.dice.below(20) as usize);
        }
    }
    assert!(commits > SEEDS * ROUNDS / 2, "only {commits} transactions committed");
}

struct Scene {
    home: World,
    part: World,
    single: World,
    dice: Dice,
}

impl Scene {
    /// Runs one transaction, and returns whether it committed.
    fn transact(&mut self, id: u64) -> bool {
        self.write_others();
        let (whole, delay_ms) = (self.dice.txn(), self.dice.below(3) * 700);
        let vote = match prepare(&mut self.part, id, &whole) {
            Err(Refusal::Claimed { by: 0, must_abort: true }) => return false,
            vote => vote.expect("vote"),
        };
        self.write_others();
        let decided = ran(self.home.one(decision(&self.home, id, &whole, vec![vote.clone()])));
        let expected = ran(self.single.one(delayed(&whole, span_of(&self.part), delay_ms)));
        let branch = |of: &Result<TxnOutcome, Refusal>| of.clone().map(|txn| txn.succeeded);
        assert_eq!(branch(&decided), branch(&expected), "{whole:?}");
        self.write_others();
        self.pass(delay_ms, "expire 1000");
        if self.dice.below(20) == 0 {
            self.part.flush();
            self.part = std::mem::replace(&mut self.part, World::bare()).after_power_cut(1);
        }
        assert!(self.part.reader().claims_match_stored_parts().expect("read"));
        let finished = finish(&mut self.part, id, branch(&decided).ok());
        // A claimed lease ends this much later.
        self.pass(100, "expire 1000");
        self.write_others();
        let (Ok(decided), Ok(expected)) = (decided, expected) else { return false };
        let (finished, share) =
            (ran(finished).expect("results"), share_of(&whole, span_of(&self.part)));
        let replay = Replay { share, succeeded: decided.succeeded, base: vote.base };
        let replayed = ran(self.part.one(replay)).expect("results");
        assert_eq!(
            TxnOutcome {
                across: finished.across.clone(),
                revision: finished.revision,
                ..replayed.clone()
            },
            finished
        );
        assert!(!finished.changed || replayed.revision == finished.revision);
        let merged = self.merge(&whole, [decided, finished]);
        assert_eq!(comparable(merged), comparable(expected.results), "{whole:?}");
        true
    }

    fn merge(&self, whole: &Txn, outcomes: [TxnOutcome; 2]) -> Vec<TxnResult> {
        let (worlds, succeeded) = ([&self.home, &self.part], outcomes[0].succeeded);
        let (steps, bases) =
            (whole.branch(succeeded), outcomes[0].across.clone().expect("bases").bases);
        let mut merged = vec![TxnResult::Get(None); steps.len()];
        for (world, outcome) in worlds.iter().zip(outcomes) {
            let share = share_of(whole, span_of(world));
            let indexes = if succeeded { share.success_steps } else { share.failure_steps };
            for (index, result) in indexes.into_iter().zip(outcome.results) {
                match (&mut merged[index as usize], result) {
                    (TxnResult::Delete { count: sum, .. }, TxnResult::Delete { count, .. }) => {
                        *sum += count
                    }
                    (slot, result) => *slot = result,
                }
            }
        }
        if let Some(TxnOperation::Range(read)) = &steps[0].operation
            && read.end.is_empty()
        {
            let mut entries =
                [1, 0].map(|at| scan(worlds[at], At::Point(bases[at].point()))).concat();
            let more = entries.len() > read.limit as usize;
            entries.truncate(read.limit as usize);
            merged[0] = TxnResult::Range { entries, more };
        }
        merged
    }

    fn write_others(&mut self) {
        for _ in 0..self.dice.below(4) {
            let (tag, line) = self.dice.write();
            let outcome = run(if tag == "a" { &mut self.part } else { &mut self.home }, &line);
            let refusal = |outcome| {
                if let Outcome::Refused(refusal) = outcome { Some(refusal) } else { None }
            };
            match refusal(outcome) {
                Some(Refusal::Claimed { .. }) => {}
                divided => assert_eq!(divided, refusal(run(&mut self.single, &line)), "{line}"),
            }
        }
    }

    fn pass(&mut self, ms: u64, line: &str) {
        for world in [&mut self.home, &mut self.part, &mut self.single] {
            world.clock_ms += ms;
            run(world, line);
        }
    }

    fn compare_states(&mut self) {
        self.pass(0, "expire 1000");
        // A read at a revision also shows an expired key that has lost its entry in the index.
        let stored = |world: &World| scan(world, At::Revision(world.reader().point().revision));
        assert_eq!([stored(&self.part), stored(&self.home)].concat(), stored(&self.single));
        let pause_ms = self.dice.below(2) * 600;
        self.pass(pause_ms, "noop");
    }
}

/// Checks that a replica that returns no outcomes, and gets `step` entries at a time, is equal.
fn check_follower(leader: &World, step: usize) {
    let mut follower = open_tiny(&SimDisk::new());
    for entries in leader.log.chunks(step) {
        follower
            .apply_prepared(follower.prepare_without_responses(entries).expect("decode"), 0)
            .expect("apply");
        run_jobs(&follower);
        assert!(follower.reader().claims_match_stored_parts().expect("read"));
    }
    assert_eq!(
        follower.reader().state_hash().expect("hash"),
        leader.reader().state_hash().expect("hash")
    );
}

/// Returns `whole` with the TTLs that the keys of `span` get if their part finishes later.
fn delayed(whole: &Txn, span: Span, delay_ms: u64) -> Txn {
    let mut whole = whole.clone();
    for step in whole.success.iter_mut().chain(&mut whole.failure) {
        if let Some(TxnOperation::Put(put @ Put { ttl_ms: 1.., .. })) = &mut step.operation
            && span.contains(position(&put.key))
        {
            put.ttl_ms += delay_ms;
        }
    }
    whole
}

fn scan(world: &World, at: At) -> Vec<Entry> {
    let mut page =
        world.reader().scan(&ScanRequest { at, ..ScanRequest::new("", "") }).expect("scan");
    page.entries.iter_mut().for_each(drop_revisions);
    page.entries
}

fn comparable(mut results: Vec<TxnResult>) -> Vec<TxnResult> {
    for result in &mut results {
        match result {
            TxnResult::Get(Some(entry)) | TxnResult::Put { previous: Some(entry) } => {
                drop_revisions(entry)
            }
            TxnResult::Range { entries, .. } => entries.iter_mut().for_each(drop_revisions),
            _ => {}
        }
    }
    results
}

fn drop_revisions(entry: &mut Entry) {
    (entry.revision, entry.create_revision) = (Revision(0), Revision(0));
}

/// A seeded source of operations on four keys and two leases of each range.
struct Dice(u64);

impl Dice {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = position(&self.0.to_be_bytes()).wrapping_add(self.0);
        self.0 % bound
    }

    /// Returns a tag, with one of its keys and one of its leases.
    fn subject(&mut self) -> (&'static str, String, u64) {
        let tag = if self.below(3) == 0 { "b" } else { "a" };
        let lease = LeaseId::new(position(tag.as_bytes()), 1).0 + self.below(2);
        (tag, format!("{{{tag}}}{}", self.below(4)), lease)
    }

    fn write(&mut self) -> (&'static str, String) {
        let (tag, key, lease) = self.subject();
        let line = match self.below(12) {
            0 => format!("put {key}=text"),
            1 | 2 => format!("put {key}=3 ttl=1s"),
            3 | 4 => format!("put {key}=4 lease={lease}"),
            5 => format!("incr {key}=1 ttl=1s"),
            6 => format!("delrange {key}..{{{tag}~"),
            7 => format!("revoke {lease}"),
            8 => format!("renew {lease}"),
            _ => format!("grant {lease} 4s"),
        };
        (tag, line)
    }

    fn txn(&mut self) -> Txn {
        let compares = (0..self.below(3)).map(|_| format!("{}.exists=true ", self.subject().1));
        let compares: String = compares.collect();
        let whole = txn(&format!("{compares} then {} else {}", self.branch(), self.branch()));
        let is_valid = validate(&Command::single(whole.clone()), &Limits::default()).is_ok();
        if is_valid { whole } else { self.txn() }
    }

    /// A wide read comes first, so that it needs no overlay of earlier writes.
    fn branch(&mut self) -> String {
        let wide = (self.below(6) == 0).then(|| format!("range:..:{}", 1 + self.below(4)));
        let steps = wide.into_iter().chain((0..=self.below(3)).map(|_| self.step()));
        steps.collect::<Vec<_>>().join(" ")
    }

    fn step(&mut self) -> String {
        let (tag, key, lease) = self.subject();
        match self.below(12) {
            0 | 1 => format!("get:{key}"),
            2 => format!("range:{key}..{{{tag}~:1"),
            3 => format!("put:{key}=1:prev"),
            4 => format!("put:{key}=2:ttl=2s"),
            5 => format!("put:{key}=2:ttl=2s:initial"),
            6 => format!("put:{key}=5:lease={lease}"),
            7 => format!("del:{key}"),
            8 => "delrange:{a}2..{b}2".into(),
            _ => format!("incr:{key}=1"),
        }
    }
}
