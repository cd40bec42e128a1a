//! Tests of commands whose caller a node rejects: that is not a failure of the node.

use serde_json::Value;

use crate::mock::Mock;

#[test]
fn rejected_caller_gets_exit_code_2_and_the_reason() {
    let mock = Mock::start();
    for (token, command, code) in [
        ("reader", &["cluster", "hot"][..], "PermissionDenied"),
        ("stranger", &["cluster", "hot"], "Unauthenticated"),
        ("stranger", &["cluster", "nodes"], "Unauthenticated"),
        ("stranger", &["keyspace", "list"], "Unauthenticated"),
        ("stranger", &["check"], "Unauthenticated"),
        ("stranger", &["cluster", "status"], "Unauthenticated"),
        ("stranger", &["cluster", "wait"], "Unauthenticated"),
        ("stranger", &["cluster", "upgrade"], "Unauthenticated"),
        ("expires-after-map", &["cluster", "hot"], "Unauthenticated"),
    ] {
        let output =
            mock.holdfast(&["-o", "json", "--token", token]).args(command).output().unwrap();
        let error: Value = serde_json::from_slice(&output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{command:?}: {error}");
        assert_eq!(error["error"]["code"], code, "{command:?}: {error}");
    }
}
