# shellcheck shell=bash disable=SC2034
# The cluster that `run` and `counts` measure.
source "$(dirname "${BASH_SOURCE[0]}")/../../tests/lib.sh"
port_base=17400

# start_nodes ADDRESS: starts three nodes in the new directory `work`, and sets `holdfast` and
# `endpoints`. The nodes, and the process `loader`, are stopped when the script exits.
start_nodes() {
  build_binaries dist
  holdfast=$HOLDFAST_BINARY
  mkdir -p "$target"
  work=$(mktemp -d "$target/bench-profile.XXXXXX")
  trap stop_nodes EXIT
  # These nodes do not use TLS, whatever the caller's own cluster does.
  unset HOLDFAST_CA HOLDFAST_CERT HOLDFAST_KEY
  "$holdfast" local start --dir "$work/nodes" --nodes 3 --address "$1" \
    --port-base "$port_base" >/dev/null
  endpoints=$(seq -s , -f "$1:%g" $((port_base + 1)) $((port_base + 3)))
}

stop_nodes() {
  [ -z "${loader:-}" ] || kill "$loader" 2>/dev/null || true
  "$holdfast" local stop --dir "$work/nodes" >/dev/null 2>&1 || true
  rm -rf "$work"
}
