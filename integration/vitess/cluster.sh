#!/usr/bin/env bash
# Installs and runs Vitess on 127.0.0.1, with a MySQL server that commits durably for each tablet:
#
#	cluster.sh up KEYSPACE/SHARD...  starts what does not run yet, and writes the addresses to .services/vitess/env
#	cluster.sh ctl ARGUMENT...       runs vtctldclient
#	cluster.sh down                  stops all servers and deletes their data
#
# The shard of a keyspace without shards is 0, and two halves are -80 and 80-. IDEMPOTENCY_VITESS_DIR replaces the folder.
# It needs Linux and micromamba: etcd and MySQL come from conda-forge, and Vitess from its Go module.
set -euo pipefail

vitess_version=0.24.4

# shellcheck source=SCRIPTDIR/../services/start.sh
. "$(dirname "${BASH_SOURCE[0]}")/../services/start.sh"
state=$(realpath -m "${IDEMPOTENCY_VITESS_DIR:-$state/vitess}")
data=$(realpath -m "$state/data")

up() {
	install_programs
	[ -d "$data" ] || make_data
	start etcd
	start vtctld
	[ -n "$(ctl GetCellInfoNames)" ] || ctl AddCellInfo --root /local --server-address "127.0.0.1:$(port_of etcd)" local >/dev/null
	local shard
	for shard in "$@"; do
		start_shard "$shard"
	done
	start vtgate
	cat >"$state/env" <<-EOF
		export IDEMPOTENCY_VITESS_DIR='$state'
		export IDEMPOTENCY_VITESS_URL='root@tcp(127.0.0.1:$(port_of vtgate))/'
	EOF
}

ctl() { "$data/bin/vtctldclient" --server "127.0.0.1:$(port_of vtctld)" "$@"; }

# After a crash, another process may have a server's ID, so its command must name the folder of the data.
down() {
	local file pid
	for file in "$data"/*/pid; do
		[ -f "$file" ] || continue
		pid=$(cat "$file")
		while grep -qsF "$data/" "/proc/$pid/cmdline" && kill -KILL "$pid"; do sleep 0.1; done
	done
	rm -rf "$data" "$state"/{data,env}
}

install_programs() {
	fetch_conda etcd=3.4.16
	etcd=$cached/bin/etcd
	fetch_conda mysql-server=8.4.2
	mysqld=$cached/bin/mysqld
	fill_cache "vitess-$vitess_version" build_vitess
	vitess=$cached
}

# "go install" refuses Vitess, whose go.mod excludes versions, so the programs are the tools of a new module.
build_vitess() (
	echo "building Vitess $vitess_version, which takes about 10 minutes"
	cd "$1"
	export GOWORK=off
	go mod init programs
	go get -tool vitess.io/vitess/go/cmd/{vtctld,vtctldclient,vtgate,vttablet}@v$vitess_version
	go build -buildvcs=false -ldflags '-s -w' -o . tool
	grep -v '^#' "$(go list -m -f '{{.Dir}}' vitess.io/vitess)/config/init_db.sql" >users.sql
)

# Vitess must not run as root, and other users cannot enter root's home folder. Also, the path of a socket must be short.
make_data() {
	data=$(mktemp -d /var/tmp/watermill-idempotency.XXXXXX)
	chmod 755 "$data"
	mkdir -p "$state" "$data/bin"
	ln -sfn "$data" "$state/data"
	ln "$vitess"/vt* "$data/bin" 2>/dev/null || cp "$vitess"/vt* "$data/bin"
}

# start KIND [KEYSPACE/SHARD] starts a server unless it runs. Its folder has a name such as vtgate or mysqld.shop.-80.
start() {
	local name=$1${2:+.${2/\//.}}
	mkdir -p "$data/$name"
	[ -s "$data/$name/port" ] || take_port "$data/$name"
	listens "$(port_of "$name")" && return
	echo "starting $name on port $(port_of "$name")"
	"start_$1" "$data/$name" "$(port_of "$name")" "${@:2}"
	await "$name"
}

# Each shard has one tablet. It stays the primary when it restarts. A keyspace with shards gets a vindex if it has none.
start_shard() {
	local tablet=vttablet.${1/\//.}
	start mysqld "$1"
	start vttablet "$1"
	[ ! -e "$data/$tablet/primary" ] || return 0
	ctl TabletExternallyReparented "local-$(port_of "$tablet")" >/dev/null
	[ "${1#*/}" = 0 ] || [[ $(ctl GetVSchema "${1%/*}") == *'"type"'* ]] ||
		ctl ApplyVSchema --vschema '{"sharded": true, "vindexes": {"xxhash": {"type": "xxhash"}}}' "${1%/*}" >/dev/null
	touch "$data/$tablet/primary"
}

start_etcd() {
	local clients=http://127.0.0.1:$2 peers=http://127.0.0.1:$(($2 + 1))
	background "$1" "$etcd" --data-dir "$1/data" --listen-client-urls "$clients" --advertise-client-urls "$clients" \
		--listen-peer-urls "$peers" --initial-advertise-peer-urls "$peers" --initial-cluster "default=$peers"
}

# A copy of an empty server is quicker than a new one. Without auto.cnf, each copy chooses its own UUID.
# Without --max-write-lock-count, overlapping events starve the read lock that a split needs to copy a table.
start_mysqld() {
	local command=("$mysqld" --no-defaults --user="$(id -un)" --tmpdir="$1" --innodb-redo-log-capacity=32M)
	if [ ! -d "$data/empty" ]; then
		rm -rf "$1/new"
		"${command[@]}" --initialize-insecure --datadir="$1/new" --init-file="$vitess/users.sql" >"$1/log" 2>&1 || fail "${1##*/}"
		rm "$1/new/auto.cnf"
		mv "$1/new" "$data/empty"
	fi
	[ -d "$1/data" ] || cp -r "$data/empty" "$1/data"
	background "$1" "${command[@]}" --datadir="$1/data" --bind-address=127.0.0.1 --port="$2" --socket="$1/socket" --mysqlx=OFF \
		--server-id="$2" --gtid-mode=ON --enforce-gtid-consistency --sync-binlog=1 --innodb-flush-log-at-trx-commit=1 \
		--secure-file-priv=NULL --max-connections=500 --innodb-log-writer-threads=OFF --max-write-lock-count=10
}

start_vtctld() { run_vitess "$1" "$2" vtctld --grpc-port "$2" --service-map grpc-vtctld; }

start_vttablet() {
	run_vitess "$1" "$2" vttablet --grpc-port "$2" --service-map grpc-queryservice,grpc-tabletmanager,grpc-updatestream \
		--tablet-path "local-$2" --tablet-hostname 127.0.0.1 --init-keyspace "${3%/*}" --init-shard="${3#*/}" --init-tablet-type replica \
		--db-socket "$data/mysqld.${3/\//.}/socket" --health-check-interval 5s --vreplication-retry-delay 1s \
		--queryserver-config-transaction-cap 100 --queryserver-config-transaction-timeout "${VITESS_TRANSACTION_TIMEOUT:-30s}"
}

start_vtgate() {
	run_vitess "$1" "$2" vtgate --mysql-server-bind-address 127.0.0.1 --mysql-server-port "$2" --mysql-auth-server-impl none \
		--cell local --cells-to-watch local --tablet-types-to-wait PRIMARY --tablet-refresh-interval 5s --vschema-ddl-authorized-users %
}

# run_vitess DIR PORT PROGRAM ARGUMENT... serves the status page on the port after PORT.
run_vitess() {
	local user=()
	[ "$(id -u)" != 0 ] || user=(setpriv --reuid nobody --regid "$(id -g nobody)" --clear-groups)
	background "$1" "${user[@]}" env VTDATAROOT="$1" "$data/bin/$3" "${@:4}" --log-format text \
		--bind-address 127.0.0.1 --grpc-bind-address 127.0.0.1 --port $(($2 + 1)) \
		--topo-implementation etcd2 --topo-global-server-address "127.0.0.1:$(port_of etcd)" --topo-global-root /global
}

case ${1:-} in
up | ctl | down) "$@" ;;
*) die 'use "up KEYSPACE/SHARD...", "ctl ARGUMENT..." or "down"' ;;
esac
