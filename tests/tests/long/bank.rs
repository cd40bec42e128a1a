//! Transfers between untagged keys: a short `make trials ONLY=transfers,claims`.
#![allow(clippy::print_stderr)]

mod extended {
    use holdfast_tests::sdk::Connector;
    use holdfast_tests::trials::transfers;
    use holdfast_tests::{Options, scenario};

    #[test]
    fn transfers_happen_exactly_once_during_splits_backups_and_a_kill() {
        let mut sdks = vec![Connector::Current];
        for language in ["python", "go"] {
            match Connector::released(language).expect("the driver can be prepared") {
                Some(sdk) => sdks.push(sdk),
                None => {
                    eprintln!("SKIPPED: the SDK for {language} cannot be built on this machine")
                }
            }
        }
        scenario(Options::nodes(3), async |cluster| transfers(cluster, &sdks, 8, 8).await);
    }
}
