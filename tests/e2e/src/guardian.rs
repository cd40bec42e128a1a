//! A small process that briefly outlives this one and cleans up after it.
//!
//! A test run that is killed drops nothing. The guardian receives every process and folder over a
//! pipe. When the pipe closes, however this process ended, it starts to clean up. It identifies a
//! process by its id *and* its start time, so that a reused id is left alone.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{ChildStdin, Command, Stdio};
use std::sync::{Mutex, OnceLock, PoisonError};

/// Reads `process PID:START` and `folder PATH` until the pipe closes.
const SCRIPT: &str = r#"
processes=
while read -r what which; do
  case $what in
    process) processes="$processes $which" ;;
    folder) set -- "$@" "$which" ;;
  esac
done
started() { [ "${21}" = "$1" ]; }
for process in $processes; do
  id=${process%%:*}
  read -r stat <"/proc/$id/stat" && started "${process##*:}" ${stat##*) } && kill -9 "$id"
done
for folder; do
  while read -r _ place _; do
    case $place in "$folder"/*) umount -l "$place" ;; esac
  done </proc/mounts
  rm -rf "$folder"
done
"#;

static PIPE: OnceLock<Mutex<ChildStdin>> = OnceLock::new();

#[allow(clippy::zombie_processes)] // It ends by itself after this process.
fn tell(line: &str) {
    let pipe = PIPE.get_or_init(|| {
        let mut child = Command::new("sh")
            .args(["-c", SCRIPT])
            // Ctrl-C must not end it: nodes have groups of their own, too.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("sh exists");
        // The child is not waited for, because it ends after this process.
        Mutex::new(child.stdin.take().expect("stdin was asked for"))
    });
    let mut pipe = pipe.lock().unwrap_or_else(PoisonError::into_inner);
    writeln!(pipe, "{line}").expect("the guardian listens");
}

/// Makes the guardian kill process `id` when this process has ended.
pub fn watch_process(id: u32) {
    let Ok(text) = std::fs::read_to_string(format!("/proc/{id}/stat")) else { return };
    let fields = text.rsplit_once(") ").map(|(_, rest)| rest.split(' '));
    if let Some(start) = fields.and_then(|mut fields| fields.nth(19)) {
        tell(&format!("process {id}:{start}"));
    }
}

/// Makes the guardian delete the folder when this process has ended.
pub fn watch_folder(path: &Path) {
    tell(&format!("folder {}", path.display()));
}
