//! The conventions of docs/reference/limits.md#files-and-pipes, with real processes in a shell.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Cluster, Finished, Options, Running, binary, scenario};
use holdfast_wire::etcd::etcdserverpb::PutRequest;

use crate::support::etcd;

/// A value that makes a snapshot larger than the buffer of a pipe.
const VALUE_BYTES: usize = 1_200_000;

/// A shell in an empty directory, with both binaries on its path and none of the user's variables.
struct Shell {
    directory: PathBuf,
    endpoint: String,
}

impl Shell {
    async fn new(cluster: &Cluster) -> Result<Self> {
        let directory = cluster.folder().join("shell");
        fs::create_dir_all(&directory)?;
        let endpoint = cluster.node(1).client.clone();
        let put = PutRequest { value: vec![b'v'; VALUE_BYTES].into(), ..etcd::put("large", "") };
        etcd::kv(&endpoint).await?.put(put).await?;
        Ok(Self { directory, endpoint })
    }

    fn run(&self, script: &str) -> Result<Finished> {
        let binaries = binary("holdfast").with_file_name("");
        let mut bash = Command::new("bash");
        bash.args(["-e", "-o", "pipefail", "-c", script]).current_dir(&self.directory).env_clear();
        bash.env("PATH", format!("{}:{}", binaries.display(), std::env::var("PATH")?));
        bash.env("HOME", &self.directory).env("TMPDIR", &self.directory);
        bash.env("HOLDFAST_ENDPOINTS", &self.endpoint).env("HOLDFAST_TIMEOUT", "60s");
        Running::start(bash, b"")?.finish()
    }

    /// Runs a script that must exit with `code` and print `text`, and must not create `./-`.
    fn expect(&self, script: &str, code: i32, text: &str) -> Result<Finished> {
        let done = self.run(script)?.expect_code(code).context(script.to_owned())?;
        let printed = done.text() + &done.stderr;
        ensure!(printed.contains(text), "{script}: {printed}");
        ensure!(!self.directory.join("-").exists(), "{script} has created ./-");
        Ok(done)
    }
}

fn in_shell(test: impl Fn(&Shell) -> Result<()>) {
    scenario(Options::nodes(1), async |cluster| test(&Shell::new(cluster).await?));
}

#[test]
fn standard_output_and_pipes_get_the_file_and_nothing_else() {
    in_shell(|shell| {
        shell.expect("holdfast etcd export plain", 0, "exported 1 key")?;
        for export in [
            "holdfast etcd export - | gzip | gzip -d > copy",
            "holdfast etcd export /dev/stdout | cat > copy",
            "holdfast etcd export /dev/stdout > copy",
            "mkfifo fifo; holdfast etcd export fifo & cat fifo > copy; wait $!",
        ] {
            shell.expect(&format!("{export}; cmp plain copy"), 0, "exported 1 key")?;
        }
        shell.expect("holdfast -o json etcd export - | cmp - plain", 0, "\"keys\":1")?;
        let bench = "holdfast bench put --seconds 1 --clients 1 --keys 10 --report -";
        let page = shell.expect(bench, 0, "put")?.text();
        ensure!(page.starts_with('<'), "{page}");
        Ok(())
    });
}

#[test]
fn export_to_a_closed_or_stalled_pipe_fails_and_resumes_the_keyspace() {
    in_shell(|shell| {
        for script in [
            "holdfast etcd export - --suspend --yes | head -c 1 > /dev/null",
            "mkfifo fifo; holdfast etcd export - --suspend --yes > fifo &
             exec 3< fifo; head -c 30000 <&3 > /dev/null; kill $!; wait $!",
        ] {
            shell.expect(script, 3, "serves clients again")?;
            shell.expect("holdfast --keyspace etcd get large", 0, "vvv")?;
        }
        Ok(())
    });
}

#[test]
fn import_reads_gzip_and_pipes_and_tells_how_to_unpack_other_formats() {
    in_shell(|shell| {
        const IMPORT: &str = "holdfast --keyspace copy etcd import --dry-run";
        shell.expect("holdfast etcd export db; gzip < db > packed", 0, "exported")?;
        for (input, code, text) in [
            ("packed", 0, "1 key"),
            ("- < db", 0, "1 key"),
            ("/dev/stdin < packed", 0, "1 key"),
            ("<(head -c 9 db | gzip; tail -c +10 db | gzip)", 0, "1 key"),
            ("<(head -c 900 packed)", 2, "truncated"),
            ("<(head -c $(($(wc -c < db) - 1)) db)", 2, "truncated"),
            ("- < /dev/null", 2, "is empty"),
            ("/dev/zero", 2, "not an etcd snapshot"),
            ("<(tar -cf - db)", 2, "is a tar archive"),
            (r"<(printf 'PK\3\4')", 2, "is a zip archive; use `unzip -p FILE"),
            (r"<(printf '\x28\xb5\x2f\xfd')", 2, "with zstd; use `zstd -dc FILE"),
        ] {
            shell.expect(&format!("{IMPORT} {input}"), code, text)?;
        }
        let refusal = shell.expect(&format!("tar -czf FILE db; {IMPORT} FILE"), 2, "tar")?.stderr;
        let remedy = refusal.split('`').nth(1).context("no command")?;
        shell.expect(&format!("{remedy} --keyspace copy"), 0, "imported 1 key")?;
        ensure!(shell.run("holdfast --keyspace copy get large")?.stdout == vec![b'v'; VALUE_BYTES]);
        Ok(())
    });
}

#[test]
fn dash_is_standard_input_or_is_refused() {
    in_shell(|shell| {
        for line in [
            "holdfast backup create -",
            "holdfast restore - --yes",
            "holdfast man -",
            "holdfast cert ca --dir -",
            "holdfast local status --dir -",
            "holdfast inspect table -",
            "holdfast --ca - get a",
            "holdfastd --man -",
            "holdfastd --data-dir - --check-config",
        ] {
            shell.expect(line, 2, "standard input or output")?;
        }
        let config = r#"printf '[node]\nzone = "piped"' | gzip"#;
        shell.expect(&format!("{config} | holdfastd --config - --print-config"), 0, "piped")?;
        // A random key can begin like gzip.
        let key = r"printf '\x1f\x8b%s' abcdefghijklmnopqrstuvwxyz0123 > key";
        shell.expect(&format!("{key}; holdfast backup create b --backup-key - < key"), 0, "")?;
        let twice = "holdfast backup verify b --backup-key - --backup-key - < key";
        shell.expect(twice, 2, "another argument has read standard input")?;
        // Earlier releases created such a store.
        let old = "mv b ./-; holdfast backup verify - --backup-key key; mv ./- b";
        shell.expect(old, 0, "using the existing path ./-").map(drop)
    });
}

#[test]
fn profile_is_found_without_the_variable_home() {
    in_shell(|shell| {
        // A private mount gives the user a home directory that the test may write.
        let home = r#"echo "root:x:0:0::$PWD:/bin/sh" > passwd; unshare -rm sh -ec \
                      'mount --bind passwd /etc/passwd; exec env -i "$@"' sh"#;
        if shell.run(&format!("{home} true"))?.code != 0 {
            eprintln!("SKIPPED: this test needs `unshare` and mount namespaces");
            return Ok(());
        }
        let directory = shell.directory.join(".config/holdfast");
        fs::create_dir_all(&directory)?;
        // The endpoints are given, so that a failure sends nothing to the default address.
        fs::write(directory.join("config.toml"), "mistyped = 1")?;
        let get = r#""$(command -v holdfast)" --endpoints "$HOLDFAST_ENDPOINTS" get a"#;
        shell.expect(&format!("{home} {get}"), 2, "shell/.config/holdfast/config.toml").map(drop)
    });
}

#[test]
fn load_warns_of_a_heading() {
    in_shell(|shell| {
        let load = r"printf 'Values\t\na\t1\n' > sheet; holdfast load sheet";
        shell.expect(&format!("{load} --header; holdfast get Values"), 1, "")?;
        shell.expect(load, 0, "line 1 looks like a title").map(drop)
    });
}
