//! Finds the local cluster in `.cluster/` of the working directory. Commands use it if no endpoints
//! are given.
//!
//! A *local cluster* runs all its nodes on this machine. Its `Layout` has their directories and
//! addresses. It is *discoverable* unless the first release created it, whose commands used the
//! default ports instead.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::{FOLDER, Layout};

/// Returns the client addresses of the local cluster in the working directory, whether it runs or
/// not; none if there is no cluster.
pub fn endpoints_here() -> Vec<String> {
    endpoints_in(Path::new(FOLDER), rustix::process::geteuid().as_raw())
}

/// Returns the client addresses of the cluster in `root`, provided that `user` owns `root`. Only
/// loopback addresses count. The directory may be shared, and another user's files there must not
/// redirect keys and tokens.
fn endpoints_in(root: &Path, user: u32) -> Vec<String> {
    let is_own = fs::metadata(root).is_ok_and(|folder| folder.uid() == user);
    let layout = Layout::standard(root, 0).ok();
    let Some(mut layout) = layout.filter(|layout| is_own && layout.is_discoverable()) else {
        return Vec::new();
    };
    layout.read_addresses();
    let is_local = |address: &String| {
        address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
    };
    layout.numbers().map(|i| layout.client(i)).filter(is_local).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_of_a_folder_counts_if_it_is_the_callers_and_on_this_machine() {
        let dir = tempfile::tempdir().unwrap();
        let user = fs::metadata(dir.path()).unwrap().uid();
        assert!(endpoints_in(dir.path(), user).is_empty(), "there is none");
        let mut layout = Layout::standard(dir.path(), 2).unwrap();
        layout.port_base = 7600;
        layout.numbers().for_each(|i| layout.prepare(i).unwrap());
        assert_eq!(endpoints_in(dir.path(), user), ["127.0.0.1:7601", "127.0.0.1:7602"]);
        assert!(endpoints_in(dir.path(), user + 1).is_empty(), "it is another user's");
        let text = fs::read_to_string(layout.config(1)).unwrap();
        fs::write(layout.config(1), text.replace("127.0.0.1:7601", "10.0.0.1:7601")).unwrap();
        assert_eq!(endpoints_in(dir.path(), user), ["127.0.0.1:7602"]);
        // As the first release has written it.
        let lines = text.lines().enumerate().filter(|(number, _)| *number != 1);
        let text: Vec<&str> = lines.map(|(_, line)| line).collect();
        fs::write(layout.config(1), text.join("\n")).unwrap();
        assert!(endpoints_in(dir.path(), user).is_empty(), "commands went to the usual ports");
    }
}
