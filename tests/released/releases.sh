# shellcheck shell=bash
# The releases that the current version is compared with.
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

# select_release [NAME]: sets `release` and `commit`, by default to the last release.
select_release() {
  case ${1:-0.3.0} in
    0.3.0 | 426d5f07) release=0.3.0 commit=426d5f07ee10bedcc882eed1654197cbafa49576 ;;
    0.2.0 | 7ea52f5a) release=0.2.0 commit=7ea52f5af6d37bfadc7a297e1224162e3f92ba3f ;;
    0.1.0 | fcd813d4) release=0.1.0 commit=fcd813d4d700af42d2878cd7f6393cc42f05d2f4 ;;
    5b9a5c7) release=5b9a5c7 commit=5b9a5c75051796d19bf2d827268ebc2b0350a933 ;;
    *) refuse "unknown release \"$1\": choose 0.3.0, 0.2.0, 0.1.0, or 5b9a5c7 for cluster version 1" ;;
  esac
}

# check_out_release DIRECTORY: replaces the directory with a checkout of the selected release.
check_out_release() {
  git cat-file -e "$commit^{commit}" 2>/dev/null ||
    refuse "release $release needs a Git clone with commit $commit; try \`git fetch --unshallow\`"
  rm -rf "$1"
  git clone --quiet --shared --no-checkout . "$1"
  git -C "$1" checkout --quiet --detach "$commit"
}
