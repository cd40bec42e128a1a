# shellcheck shell=bash
# The library of the scripts that test and measure Holdfast. It changes to the root of the
# repository, and sets `root`, `cargo`, and `target`, below which everything is built and installed.
set -euo pipefail
[[ -z ${HOLDFAST_BINARY:-} ]] || HOLDFAST_BINARY=$(realpath -m "$HOLDFAST_BINARY")
[[ -z ${ETCD_LOAD:-} ]] || ETCD_LOAD=$(realpath -m "$ETCD_LOAD")
[[ -z ${RELEASES_DIR:-} ]] || RELEASES_DIR=$(realpath -m "$RELEASES_DIR")
cd "$(dirname "${BASH_SOURCE[0]}")/.."
root=$PWD
cargo=${CARGO:-cargo}
target=$(tests/target-dir)

# skipped REASON: reports that a part of the script cannot run. A line with the word SKIPPED is the
# only signal of a skip, in all languages. Unlike an exit code, it passes through make and cargo.
skipped() { echo "SKIPPED: $*"; }

# skip REASON: skips the rest of the script.
skip() { skipped "$@" && exit 0; }

# refuse MESSAGE: exits because of an invalid argument or setting.
refuse() {
  echo "error: $*" >&2
  exit 2
}

# build_binaries PROFILE: exports HOLDFAST_BINARY, the path of `holdfast` with `holdfastd` beside
# it. Builds both with the profile `release` or `dist`, unless the variable is already set.
build_binaries() {
  if [[ -z ${HOLDFAST_BINARY:-} ]]; then
    "$cargo" build --quiet --profile "$1" -p holdfast-cli -p holdfast-server
    HOLDFAST_BINARY=$target/$1/holdfast
  fi
  [[ -f $HOLDFAST_BINARY && -x $HOLDFAST_BINARY && -x ${HOLDFAST_BINARY%/*}/holdfastd ]] ||
    refuse "HOLDFAST_BINARY must be holdfast, with holdfastd beside it, but is $HOLDFAST_BINARY"
  export HOLDFAST_BINARY
}

# Prints the path of the load generator for the etcd API. Builds it, unless ETCD_LOAD names it.
build_etcd_load() {
  [[ -n ${ETCD_LOAD:-} ]] || "$cargo" build --quiet --profile dist -p holdfast-etcdload || return
  echo "${ETCD_LOAD:-$target/dist/etcd_load}"
}

# conda_install PACKAGE[=VERSION]…: installs packages from conda-forge, unless that has been done,
# and prints the directory of their commands.
conda_install() {
  local packages="$*"
  local prefix=$target/tools/${packages//[^[:alnum:].]/-}
  if [[ ! -e $prefix/installed ]]; then
    command -v micromamba >/dev/null && rm -rf "$prefix" &&
      micromamba create --yes --quiet -p "$prefix" --override-channels -c conda-forge "$@" >&2 &&
      touch "$prefix/installed" || return
  fi
  echo "$prefix/bin"
}

# need_tool COMMAND PACKAGE[=VERSION]: installs a command that is not on the PATH, or skips.
need_tool() {
  local directory
  ! command -v "$1" >/dev/null || return 0
  directory=$(conda_install "$2") ||
    skip "$1 is not on the PATH, and $2 could not be installed with micromamba"
  PATH=$PATH:$directory
  command -v "$1" >/dev/null || skip "$1 is neither on the PATH nor in the package $2"
}

# Prints the llvm-profdata of the compiler's LLVM: LLVM_PROFDATA, that of the toolchain, one on the
# PATH, or that of conda-forge.
find_profdata() {
  local rustc=${RUSTC:-rustc} llvm tool
  llvm=$("$rustc" -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
  for tool in "${LLVM_PROFDATA:-}" "$("$rustc" --print target-libdir)/../bin/llvm-profdata" \
    "llvm-profdata-$llvm" llvm-profdata; do
    if [[ $("$tool" --version 2>/dev/null) == *"version $llvm."* ]]; then echo "$tool" && return; fi
  done
  tool=$(conda_install "llvm-tools=$llvm") && echo "$tool/llvm-profdata"
}

# Skips without Go. All modules get the same caches and flags, so that gRPC is compiled only once.
need_go() {
  command -v go >/dev/null || skip "Go is not installed"
  export GOMODCACHE=$target/conformance/go/mod GOCACHE=$target/conformance/go/build
  # With -modcacherw, the cache can be deleted like any other directory.
  export GOTOOLCHAIN=local GOFLAGS="${GOFLAGS:-} -modcacherw -buildvcs=false -trimpath"
}

# pip_install DIRECTORY ARGUMENT…: installs Python packages into a virtual environment.
pip_install() {
  python3 -m venv "$1" 2>/dev/null && "$1/bin/pip" install --quiet --disable-pip-version-check \
    --cache-dir "$target/tools/pip-cache" "${@:2}"
}

# npm_install DIRECTORY MANIFEST: installs the dependencies of a package.json.
npm_install() {
  type node npm &>/dev/null && mkdir -p "$1" && cp "$2" "$1/" && npm install --prefix "$1" \
    --cache "$target/tools/npm-cache" --ignore-scripts --no-audit --no-fund --silent
}

# cargo_test ARGUMENT…: runs cargo, and also fails if its filter has selected no test.
cargo_test() {
  "$cargo" "$@" | awk '{ print; fflush() } /^test result:/ { count += $4 + $6 }
    END { if (!count) { print "error: no test has run"; exit 1 } }'
}

# run_checks LOGS NAME COMMAND [NAME COMMAND]…: runs the shell commands that ONLY selects, with
# their output in LOGS/NAME.log, and prints a summary. Returns 0 if all of them ran in full and
# passed, 1 if one failed, and otherwise 3.
run_checks() {
  local logs=$1 names=() selected name verdict began summary=
  local -A commands count=([ok]=0 [FAILED]=0 [SKIPPED]=0)
  shift
  while (($#)); do names+=("$1") && commands[$1]=$2 && shift 2; done
  IFS=', ' read -ra selected <<<"${ONLY:-${names[*]}}"
  for name in "${selected[@]}"; do
    [[ " ${names[*]} " == *" $name "* ]] ||
      refuse "ONLY contains the unknown check \"$name\"; the checks are: ${names[*]}"
  done
  mkdir -p "$logs"
  trap 'exit 130' INT
  for name in "${names[@]}"; do
    local reasons="not selected by ONLY" log=$logs/$name.log
    verdict=ok began=$SECONDS
    if [[ " ${selected[*]} " == *" $name "* ]]; then
      echo "== $name"
      # In a shell of its own, because `set -e` has no effect on the left of `||`.
      env -u ONLY bash -c "source tests/lib.sh; ${commands[$name]}" </dev/null 2>&1 |
        tee -i "$log" || verdict=FAILED
      reasons=$(grep -aE '\bSKIPPED\b|, [1-9][0-9]* skipped$' "$log" | sort -u || true)
    fi
    [[ $verdict == FAILED || -z $reasons ]] || verdict=SKIPPED
    count[$verdict]=$((count[$verdict] + 1))
    summary+=$(printf '\n%-7s %5d s  %s' $verdict $((SECONDS - began)) "$name")
    [[ -z $reasons ]] || summary+=$'\n'$(pr -t -o 19 <<<"$reasons")
  done
  echo "== summary (logs in ${logs#"$root"/})$summary"
  echo "${count[ok]} passed, ${count[FAILED]} failed, ${count[SKIPPED]} skipped"
  return $((count[FAILED] ? 1 : count[SKIPPED] ? 3 : 0))
}
