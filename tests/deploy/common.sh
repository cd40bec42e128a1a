# shellcheck shell=bash
# Shared by the parts `tarball`, `debian` and `image`.
export LC_ALL=C
umask 022
PATH=$PATH:/usr/sbin:/sbin

self=$(realpath "$0")
part=${self##*/}
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"
# The caller's settings would send the tests' requests to the caller's own cluster.
for name in "${!HOLDFAST_@}"; do
  [[ $name == HOLDFAST_BINARY ]] || unset "$name"
done

# How long `eventually` waits.
WAIT_SECONDS_MAX=60

step() {
  echo "$part: $*"
}

fail() {
  echo "$part: FAILED: $*" >&2
  exit 1
}

# need COMMAND:PACKAGE...: skips the part unless it runs as root and has all these commands.
need() {
  local tool missing=()
  for tool in dpkg-deb:dpkg readelf:binutils unshare:util-linux "$@"; do
    command -v "${tool%:*}" >/dev/null || missing+=("${tool#*:}")
  done
  ((${#missing[@]} == 0)) || skip "install these Debian packages: ${missing[*]}"
  ((EUID == 0)) || skip "it needs root"
  unshare --mount --net --pid --fork true || skip "it needs permission to create namespaces"
}

# Sets `cache`, which outlives the test, and `work`, which is empty and is deleted at the end.
prepare() {
  cache=$target/test-deploy
  mkdir -p "$cache"
  work=$(mktemp -d "$cache/$part.XXXXXX")
  chmod 755 "$work"
  trap 'rm -rf --one-file-system "$work"' EXIT
  if [[ -z ${HOLDFAST_BINARY:-} ]]; then HOLDFAST_BINARY=$(deploy/build)/holdfast; fi
  export HOLDFAST_BINARY work
}

# Runs this script again with the argument --isolated, in its own namespaces. It can then use the
# default ports, and none of its processes or mounts outlive it.
isolate() {
  unshare --mount --net --pid --fork --kill-child --mount-proc "$self" --isolated
}

# equal EXPECTED COMMAND...
equal() {
  local output
  output=$("${@:2}") || fail "${*:2} exited with code $?: $output"
  [[ $output == "$1" ]] || fail "${*:2} printed '$output', not '$1'"
}

# contains TEXT PART
contains() {
  [[ $1 == *"$2"* ]] || fail "'$2' is missing from: $1"
}

# refused CODE MESSAGE COMMAND...
refused() {
  local output code=0
  output=$("${@:3}" 2>&1) || code=$?
  ((code == $1)) || fail "${*:3} exited with code $code, not $1: $output"
  contains "$output" "$2"
}

# eventually COMMAND...: repeats the command until it succeeds.
eventually() {
  local output deadline=$((SECONDS + WAIT_SECONDS_MAX))
  until output=$("$@" 2>&1); do
    ((SECONDS < deadline)) || fail "$* did not succeed within $WAIT_SECONDS_MAX s: $output"
    sleep 0.2
  done
}
