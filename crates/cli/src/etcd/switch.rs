//! Runs the `--switch` command of `holdfast etcd cut-over`, with which the operator stops etcd and
//! points its addresses at Holdfast.

use std::io::{self, IsTerminal};

use holdfast_migrate::Switch;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};

use super::connect::PASSWORD_VARIABLE;

/// A command line for `sh -c`.
pub struct ShellCommand<'a>(pub &'a str);

/// A shell that is killed when it is dropped. If it has exited, the processes that it has left
/// behind keep running: they may be the forwarders that the switch was to start.
struct Shell {
    child: Child,
    has_own_group: bool,
}

impl Switch for ShellCommand<'_> {
    async fn run(&self) -> Result<(), String> {
        let mut command = Command::new("sh");
        // Standard output contains only the result of the cut-over.
        command.arg("-c").arg(self.0).stdout(io::stderr()).env_remove(PASSWORD_VARIABLE);
        // Only the foreground group can read the terminal, as `sudo` and `ssh` may need to.
        let has_own_group = !io::stdin().is_terminal();
        if has_own_group {
            command.process_group(0);
        }
        let child = command.kill_on_drop(true).spawn();
        let child = child.map_err(|error| format!("cannot start the switch command: {error}"))?;
        let mut shell = Shell { child, has_own_group };
        match shell.child.wait().await {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(format!("the switch command failed ({status})")),
            Err(error) => Err(format!("cannot wait for the switch command: {error}")),
        }
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // There is an ID only until the shell has been waited for, so it cannot have been reused.
        let group = self.child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        if let Some(group) = group.filter(|_| self.has_own_group) {
            // It fails if the processes have exited.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}
