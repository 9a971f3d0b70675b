#!/usr/bin/env bash
# Stops the servers that start.sh started:
#
#	integration/services/stop.sh [--kill | --purge] [SERVER...]
#
# Without a name it stops all. --kill sends SIGKILL, --purge deletes the data as well.
set -euo pipefail

# shellcheck source=SCRIPTDIR/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

mode=stop
case ${1:-} in
--kill | --purge)
	mode=${1#--}
	shift
	;;
esac
[ $# != 0 ] || set -- "${all[@]}" "${optional[@]}"
read_names "$@"
[ -e "$state/lock" ] || exit 0
open_state

# pid_of NAME prints the process ID of a running server. After a crash, another process may have the number, so it must
# work in the server's folder. Without /proc, its command must name that folder.
pid_of() {
	local pid
	pid=$(cat "$data/$1/pid" 2>/dev/null || head -n 1 "$data/$1/cluster/postmaster.pid" 2>/dev/null) || return
	[[ $(readlink "/proc/$pid/cwd" || ps -ww -o args= -p "$pid" 2>/dev/null)/ == *"$data/$1/"* ]] && echo "$pid"
}

# stop_process NAME returns when the process has ended.
stop_process() {
	local pid i
	if pid=$(pid_of "$1"); then
		echo "stopping $1"
		case $mode-$1 in
		stop-postgres*) kill -INT "$pid" ;; # closes the sessions, where TERM waits for them
		purge-postgres*) kill -QUIT "$pid" ;; # KILL would leak a segment of shared memory, and macOS has only 32.
		stop-*) kill -TERM "$pid" ;;
		*) kill -KILL "$pid" ;;
		esac
		for ((i = 0; i < 600; i++)); do
			kill -0 "$pid" 2>/dev/null || break
			sleep 0.05
		done
		! kill -0 "$pid" 2>/dev/null || die "$1 is still running after 30 seconds; use --kill"
	fi
	[ -d /proc/self ] || return 0
	# RabbitMQ leaves a process behind, and so does a server that was killed.
	pid=$(find /proc/[0-9]*/cwd \( -lname "$data/$1" -o -lname "$data/$1/*" \) -printf '%h ' 2>/dev/null | tr -dc '0-9 ') || true
	# shellcheck disable=SC2086
	[ -z "$pid" ] || kill -KILL $pid 2>/dev/null || true
}

containers=()
for name in "${names[@]}"; do
	if [ "$(way_of "$name")" = docker ]; then containers+=("$name"); else stop_process "$name"; fi
done
if [ ${#containers[@]} != 0 ]; then
	case $mode in
	purge) compose down --volumes "${containers[@]}" ;;
	*) compose "$mode" "${containers[@]}" ;;
	esac
fi

if [ "$mode" = purge ]; then
	for name in "${names[@]}"; do
		rm -rf "${data:?}/$name"
	done
	if [ ! -d "$data" ] || rmdir "$data" 2>/dev/null; then # no server is left
		rm -f "$state"/{data,env,lock}
		rmdir "$state" 2>/dev/null || true
	fi
fi
