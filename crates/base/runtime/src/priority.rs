//! The priority of a thread relative to the other threads of the machine.
#![allow(unsafe_code)]

/// The priority of a worker's thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The same as that of any other thread.
    Normal,
    /// Leaves most CPU time to other threads, but keeps enough for callers that wait for its result
    /// while other programs load the CPUs. A thread that wakes up on the same CPU hardly waits for
    /// it.
    Low,
    /// Gets the CPU time that other threads leave, and a small share if they leave none; a thread
    /// that wakes up beside it hardly waits for it.
    Background,
}

/// The `nice` value of a background thread. It gets a tenth of a CPU that another thread would use
/// fully, so it never starves while it holds a lock that others need.
const NICE_BACKGROUND: i32 = 10;
/// The `nice` value of a thread of low priority: a quarter of such a CPU, or a thirteenth beside
/// four such threads.
const NICE_LOW: i32 = 5;
/// The time slice that both request, nanoseconds. Linux lets a thread that wakes up take the CPU at
/// once from one with a longer slice, and otherwise at the next tick, up to 4 ms later. The default
/// is at most 3 ms; the longer a slice, the longer the thread waits for its next one, perhaps with
/// a lock that others want.
#[cfg(target_os = "linux")]
const SLICE_NS: u64 = 4_000_000;

impl Priority {
    /// Gives the calling thread this priority, unless it has a lower one or the system refuses.
    /// Threads that it starts later inherit it.
    pub fn apply(self) {
        if let Some(nice) = self.nice() {
            lower(nice);
        }
    }

    fn nice(self) -> Option<i32> {
        match self {
            Self::Normal => None,
            Self::Low => Some(NICE_LOW),
            Self::Background => Some(NICE_BACKGROUND),
        }
    }
}

/// Sets the `nice` value of the calling thread, and requests long time slices, which kernels before
/// 6.12 ignore.
#[cfg(target_os = "linux")]
fn lower(nice: i32) {
    // Linux keeps this per thread.
    let nice = rustix::process::getpriority_process(None).map_or(nice, |before| before.max(nice));
    let _ = rustix::process::setpriority_process(None, nice);
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: libc::SCHED_OTHER as u32,
        sched_flags: 0,
        sched_nice: nice,
        sched_priority: 0,
        sched_runtime: SLICE_NS,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the call reads `size` bytes of `attributes`, which is that long and lives until it
    // returns; 0 is the calling thread, and there are no flags.
    let _ = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
}

/// On other systems, the `nice` value would slow down the whole process.
#[cfg(not(target_os = "linux"))]
fn lower(_nice: i32) {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_have_the_nice_value_of_their_priority_and_others_keep_theirs() {
        let before = rustix::process::getpriority_process(None).unwrap();
        let expected = [(Priority::Background, NICE_BACKGROUND), (Priority::Low, NICE_LOW)];
        for (priority, nice) in expected {
            let niced = crate::thread("niced", move || {
                priority.apply();
                rustix::process::getpriority_process(None).unwrap()
            });
            assert_eq!(niced.unwrap().join(), nice.max(before));
        }
        assert_eq!(rustix::process::getpriority_process(None).unwrap(), before);
    }
}
