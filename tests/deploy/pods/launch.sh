# shellcheck shell=bash
# Shared by the parts `chart` and `compose`.
# shellcheck source=tests/deploy/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/../common.sh"

# launch FIRST_ARGUMENT COMMAND:CONDA_PACKAGE...: installs the missing commands, and runs
# pods/PART.py in its own namespaces. The logs of the processes stay in target/test-deploy/PART-logs.
launch() {
  if [[ $1 == --isolated ]]; then
    # Only PATH is inherited, so that no kubeconfig, profile or proxy of the caller applies.
    exec env -i PATH="$PATH" HOME="$work" CASES="${CASES:-}" CHART="${CHART:-}" \
      RELEASED_BINARY="${RELEASED_BINARY:-}" \
      python3 -B -u "tests/deploy/pods/$part.py" "$HOLDFAST_BINARY" "$work" "$logs"
  fi
  need python3:python3 ip:iproute2 nsenter:util-linux openssl:openssl
  python3 -c 'import tomllib' 2>/dev/null || skip "it needs Python 3.11 or later"
  for tool in "${@:2}"; do need_tool "${tool%%:*}" "${tool#*:}"; done
  prepare
  export logs=$cache/$part-logs
  rm -rf "$logs"
  mkdir "$logs"
  isolate || fail "the logs are in $logs"
}
