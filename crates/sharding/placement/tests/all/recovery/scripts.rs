//! Schedules that are too long for chance to find. Each needs one rule of the protocol.

use holdfast_model::NodeId;

use super::world::{Flaw, World};

/// Returns a cluster in which node 1 leads, and `lost` are lost.
fn after_loss(nodes: u64, voters: u64, lost: &[u64], flaw: Option<Flaw>) -> World {
    let mut world = World::new(7, nodes, voters);
    world.flaw = flaw;
    world.campaign(NodeId(1));
    (2..=voters).for_each(|node| world.replicate(NodeId(1), NodeId(node), false));
    world.lost = lost.iter().copied().map(NodeId).collect();
    world.cut_off.clone_from(&world.lost);
    world
}

/// Lets the last coordinator survey all nodes and send the requests of its next step.
fn next_step(world: &mut World) {
    let sent = world.messages.len();
    while world.messages.len() == sent {
        world.coordinate(world.coordinators.len() - 1);
    }
}

fn deliver_all(world: &mut World) {
    while !world.messages.is_empty() {
        world.deliver_any();
    }
}

#[test]
fn range_that_recovers_by_itself_during_the_fence_keeps_one_history() {
    let play = |flaw| {
        let mut world = after_loss(5, 3, &[2, 3], flaw);
        world.start_coordinator();
        next_step(&mut world);
        // While the fence is delayed, the lost nodes return, and are drained.
        world.cut_off.clear();
        for drained in [2, 3] {
            world.draining = Some(NodeId(drained));
            (0..100).for_each(|_| _ = world.round());
        }
        deliver_all(&mut world);
        next_step(&mut world);
        // The survivor is chosen. The other two replicas are a quorum.
        world.campaign(NodeId(4));
        world.write(NodeId(4));
        world.replicate(NodeId(4), NodeId(5), false);
        world.finish();
        world.fault
    };
    assert_eq!(play(None), None);
    let fault = play(Some(Flaw::RangesNotHeld));
    assert!(fault.as_ref().is_some_and(|fault| fault.contains("called kept")), "{fault:?}");
}

#[test]
fn late_step_of_an_earlier_coordinator_spares_the_next_survivor() {
    let play = |flaw| {
        let mut world = after_loss(5, 5, &[3, 4, 5], flaw);
        world.start_coordinator();
        // Fence, and force the replica on node 1. The request to discard the other one is delayed.
        for _ in 0..2 {
            next_step(&mut world);
            deliver_all(&mut world);
        }
        next_step(&mut world);
        let late = std::mem::take(&mut world.messages);
        world.coordinators.clear();
        world.lost.insert(NodeId(1));
        world.start_coordinator();
        for _ in 0..2 {
            next_step(&mut world);
            deliver_all(&mut world);
        }
        world.messages = late;
        world.finish();
        world.fault
    };
    assert_eq!(play(None), None);
    let fault = play(Some(Flaw::AttemptsIgnored));
    assert!(fault.as_ref().is_some_and(|f| f.contains("destroys the survivor")), "{fault:?}");
}
