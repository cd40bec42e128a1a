# Sourced by what needs an etcd: builds server, etcdctl and etcdutl from their published modules
# into $work/bin, unless they are there. Expects $work; leaves Go's caches set below it.

modules=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
export GOMODCACHE=$work/go/mod GOCACHE=$work/go/build GOTOOLCHAIN=local
# A module cache that may be deleted like any other folder, and no search for a repository's state.
export GOFLAGS="${GOFLAGS:-} -modcacherw -buildvcs=false"

# The newest published state of etcd 3.4, whose module never had a version of that name.
old_etcdctl=go.etcd.io/etcd/etcdctl@v0.5.0-alpha.5.0.20200910180754-dd1b699fc489

if [ ! -x "$work/bin/etcd" ] || [ ! -x "$work/bin/etcdctl" ] || [ ! -x "$work/bin/etcdutl" ] ||
  [ "$modules/go.sum" -nt "$work/bin/etcd" ]; then
  mkdir -p "$work/bin"
  (cd "$modules" &&
    go build -trimpath -o "$work/bin/" ./etcd ./etcdctl go.etcd.io/etcd/etcdutl/v3)
  touch "$work/bin/etcd"
fi
# Not head: it leaves, and etcd ends by a broken pipe.
"$work/bin/etcd" --version | sed -n 1p

build_old_etcdctl() {
  [ -x "$work/bin-3.4/etcdctl" ] ||
    GOBIN="$work/bin-3.4" go install "$old_etcdctl" 2>"$work/etcdctl-3.4.log" ||
    { echo "etcdctl 3.4 cannot be built here: see $work/etcdctl-3.4.log" >&2; return 1; }
}

# Prints the path of an etcd 3.4 with its etcdctl beside it: $OLD_ETCD, the one on the PATH, or
# conda-forge's, which is installed into $work if necessary.
find_old_etcd() {
  local prefix=$work/etcd-3.4 etcd
  for etcd in "${OLD_ETCD:-}" "$(command -v etcd)" "$prefix/bin/etcd"; do
    if [ -x "$etcd" ] && [ -x "$(dirname "$etcd")/etcdctl" ] &&
      [[ $("$etcd" --version) == "etcd Version: 3.4."* ]]; then
      echo "$etcd"
      return
    elif [ -n "${OLD_ETCD:-}" ]; then
      echo "OLD_ETCD must be the path of etcd 3.4, with etcdctl beside it: $OLD_ETCD" >&2
      return 1
    fi
  done
  command -v micromamba >/dev/null &&
    micromamba create --yes --quiet -p "$prefix" -c conda-forge 'etcd=3.4' >&2 &&
    echo "$prefix/bin/etcd"
}
