# These functions prepare a Debian machine for the other scripts in this folder.
# shellcheck shell=bash

python=/usr/bin/python3 # The distribution's bcc works only with the distribution's Python.
python_min=3.11
kernels=${XDG_CACHE_HOME:-${HOME:-}/.cache}/gale/kernels
apt_options=()

say() { echo "${0##*/}: $*"; }
fail() {
    say "$*" >&2
    exit 1
}

# Return whether this user can install packages. Root in a user namespace often cannot.
may_install() { [ "$(id -u)" = 0 ] && [ -w /var/lib/dpkg ]; }

# Run a function with `apt_options` that select new package lists. That needs no root, and changes nothing.
with_fresh_lists() (
    lists=$(mktemp -d)
    trap 'rm -r "$lists"' EXIT
    mkdir "$lists"/{lists,cache}
    apt_options=(-o Dir::State::Lists="$lists/lists" -o Dir::Cache="$lists/cache")
    # apt downloads them as the user _apt, which a user namespace may lack.
    chown _apt "$lists" 2>/dev/null || apt_options+=(-o APT::Sandbox::User=root)
    apt-get -qq "${apt_options[@]}" update >&2 || true # One broken source need not matter.
    "$@"
)

# Print the version of python3 that apt would install, if it knows one. The arguments are options for apt.
python_candidate() {
    apt-cache "${apt_options[@]}" "$@" policy python3 | sed -n 's/^ *Candidate: \([0-9][0-9.]*\).*/\1/p'
}

# Exit unless this machine has apt, and its Python is new enough or would be once installed. This changes nothing.
check_distribution() {
    local version instead="use the image or the wheel (docs/INSTALLING.md#ubuntu-and-the-red-hat-family)"
    command -v apt-get >/dev/null || fail "there is no apt-get, which this script needs: $instead"
    if [ -x "$python" ]; then
        version=$("$python" -V | cut -d ' ' -f 2)
    else
        version=$(python_candidate -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache=)
    fi
    [ -n "$version" ] || version=$(with_fresh_lists python_candidate) # A new machine has no package lists yet.
    [ -n "$version" ] || fail "apt finds no package python3: check its sources with apt-get update"
    dpkg --compare-versions "$version" ge "$python_min" ||
        fail "this distribution's python3 is version $version, but gale needs $python_min or newer: $instead"
}

# Install those of the named packages that are missing. Without root, print the command for that and exit.
install_packages() {
    local package log missing=()
    for package in "$@"; do
        [ "$(dpkg-query -W -f='${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
    done
    [ ${#missing[@]} -gt 0 ] || return 0
    may_install ||
        fail "packages are missing; install them with: sudo apt-get update &&" \
            "sudo apt-get install --no-install-recommends ${missing[*]}"
    say "installing ${missing[*]}, with apt"
    log=$(mktemp)
    # Nobody would see it if dpkg asked which version of a file to keep.
    local options=(--yes --no-install-recommends -o Dpkg::Options::=--force-confdef -o Dpkg::Options::=--force-confold)
    if ! { apt-get update && apt-get install "${options[@]}" "${missing[@]}"; } >"$log" 2>&1; then
        tail -n 20 "$log" >&2
        fail "apt-get could not install ${missing[*]}: $log"
    fi
    rm "$log"
}

# Print the directory of an unpacked kernel, and download it if necessary: fetch_kernel PACKAGE [ROOT OF ANOTHER DEBIAN]
fetch_kernel() (
    other=${2:-}
    image=$(${other:+chroot "$other"} apt-cache "${apt_options[@]}" depends "$1" |
        sed -n 's/.*Depends: \(linux-image-[0-9].*\)/\1/p')
    [ -n "$image" ] || fail "apt finds no $1: this needs Debian on amd64, and apt-get update"
    if [ ! -d "$kernels/$image" ]; then
        download=$(mktemp -d -p "$other/tmp")
        trap 'rm -rf "$download" "$kernels/$image.new"' EXIT
        ${other:+chroot "$other"} env --chdir="${download#"$other"}" \
            apt-get -qq "${apt_options[@]}" -o APT::Sandbox::User=root download "$image" >&2 ||
            fail "apt-get could not download $image"
        mkdir -p "$kernels" && dpkg-deb -x "$download"/*.deb "$kernels/$image.new" &&
            mv -T "$kernels/$image.new" "$kernels/$image" || fail "$image cannot be unpacked into $kernels: see above"
    fi
    echo "$kernels/$image"
)

# Install what the wheel and the Debian packages are built with, and any further packages that are named.
install_build_tools() {
    [ -e .git ] || fail "$PWD is not a clone: packages are built from the files that git tracks"
    install_packages build-essential debhelper git python3-bpfcc python3-venv "$@"
}

# Copy the files that git tracks into a new folder. The clone may belong to another user.
copy_sources() {
    mkdir "$1"
    git -c safe.directory="$PWD" ls-files -z | xargs -0 cp --archive --parents --target-directory "$1" ||
        fail "the files that git tracks in $PWD cannot be copied: see above"
}

# Print the end of the Debian packages' version for this machine. It sorts after those of earlier releases, so that an
# upgraded machine takes the package for its new release.
version_suffix() (
    . /etc/os-release
    case $ID${VERSION_ID:-} in
        debian12) ;;
        # Debian testing has no number yet, but base-files has that of the coming release. A tilde sorts before it.
        debian) echo "+deb$(dpkg-query -W -f='${Version}' base-files | grep -o '^[0-9]*')~${VERSION_CODENAME:-testing}" ;;
        debian*) echo "+deb$VERSION_ID" ;;
        *) echo "+$ID${VERSION_ID:-}" ;;
    esac
)

gale_version() { sed -n 's/^__version__ = "\(.*\)"/\1/p' gale/__init__.py; }
