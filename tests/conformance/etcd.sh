# shellcheck shell=bash
# Sourced instead of lib.sh by the scripts that need etcd. Builds the server, etcdctl and etcdutl
# from their published modules into $work/bin, unless they are there.
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"
need_go
modules=$root/tests/conformance
work=$target/conformance

# The newest published state of etcd 3.4, whose module never had a version of that name.
old_etcdctl=go.etcd.io/etcd/etcdctl@v0.5.0-alpha.5.0.20200910180754-dd1b699fc489

if [ ! -x "$work/bin/etcd" ] || [ ! -x "$work/bin/etcdctl" ] || [ ! -x "$work/bin/etcdutl" ] ||
  [ "$modules/go.sum" -nt "$work/bin/etcd" ]; then
  mkdir -p "$work/bin"
  go -C "$modules" build -o "$work/bin/" ./etcd ./etcdctl go.etcd.io/etcd/etcdutl/v3
  touch "$work/bin/etcd"
fi
# Not head: it leaves, and etcd ends by a broken pipe.
"$work/bin/etcd" --version | sed -n 1p

build_old_etcdctl() {
  [ -x "$work/bin-3.4/etcdctl" ] ||
    GOBIN="$work/bin-3.4" go install "$old_etcdctl" 2>"$work/etcdctl-3.4.log" ||
    { echo "etcdctl 3.4 cannot be built here: see $work/etcdctl-3.4.log" >&2; return 1; }
}

# Prints the path of an etcd of the given minor version, with its tools beside it: one in $OLD_ETCD,
# which is a list like $PATH, the one on the PATH, or one that is installed below $target.
find_old_etcd() {
  local version=$1 prefix=$work/etcd-$1 tool=etcdutl given etcd
  [ "$version" != 3.4 ] || tool=etcdctl
  IFS=: read -ra given <<<"${OLD_ETCD:-}"
  for etcd in "${given[@]}" "$(command -v etcd)" "$prefix/bin/etcd"; do
    if [ -x "$etcd" ] && [ -x "$(dirname "$etcd")/$tool" ] &&
      [[ $("$etcd" --version) == "etcd Version: $version."* ]]; then
      echo "$etcd"
      return
    fi
  done
  # conda-forge has no later version than 3.4.
  case $version in
  3.4) prefix=$(conda_install etcd=3.4) && prefix=${prefix%/bin} ;;
  3.5) build_old_etcd "$prefix" v3.5.33 ;;
  3.6) build_old_etcd "$prefix" v3.6.5 ;;
  esac >&2 && echo "$prefix/bin/etcd"
}

# Builds the server and etcdutl of release $2 into $1/bin, with the dependencies of that release.
build_old_etcd() (
  mkdir -p "$1/source" && cd "$1/source" && cp "$modules/etcd/main.go" . &&
    printf 'module etcd\ngo 1.26\n' >go.mod &&
    printf "require go.etcd.io/etcd/%s/v3 $2\n" server etcdutl >>go.mod &&
    go build -mod=mod -o "$1/bin/" . go.etcd.io/etcd/etcdutl/v3
)
