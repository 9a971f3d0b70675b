#!/usr/bin/env bash
# Installs packages on Debian or Ubuntu, and never removes one. It waits while another process holds apt's locks:
#
#	integration/services/install.sh PACKAGE...
set -euo pipefail

# shellcheck source=SCRIPTDIR/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

packages=$* sudo=()
command -v apt-get >/dev/null || die "this machine has no apt-get; install $packages yourself"
if [ "$(id -u)" != 0 ]; then
	command -v sudo >/dev/null || die "this machine has no sudo; run as root: apt-get install --no-remove $packages"
	sudo=(sudo)
fi

# apt COMMAND... runs apt-get, again every 2 seconds for 10 minutes if a lock is held.
apt() {
	local output
	for ((try = 0; try < 300; try++)); do
		output=$("${sudo[@]}" env LC_ALL=C DEBIAN_FRONTEND=noninteractive apt-get -qq "$@" 2>&1) && return
		[[ $output == *'Could not get lock'* ]] || break
		[ "$try" != 0 ] || echo 'waiting for another process to release the lock of apt'
		sleep 2
	done
	echo "$output" >&2
	[[ $output != *'remove is disabled'* ]] ||
		die "apt would remove packages of yours to install $packages; run these tests in a Debian container, or choose other PARTS"
	die "apt-get failed; read the error above, or install $packages yourself"
}

echo "installing $packages"
apt update
apt install -y --no-remove --no-install-recommends "$@"
