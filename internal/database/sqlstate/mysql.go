package sqlstate

import (
	"slices"

	"github.com/watermill-idempotency/idempotency"
)

// These are the MySQL and MariaDB error numbers that callers check for individually.
const (
	NoDatabase      = 1049 // ER_BAD_DB_ERROR
	TableExists     = 1050 // ER_TABLE_EXISTS_ERROR
	DuplicateColumn = 1060 // ER_DUP_FIELDNAME
	DuplicateIndex  = 1061 // ER_DUP_KEYNAME
	Duplicate       = 1062 // ER_DUP_ENTRY
	CannotDrop      = 1091 // ER_CANT_DROP_FIELD_OR_KEY
	Denied          = 1142 // ER_TABLEACCESS_DENIED_ERROR
	NoTable         = 1146 // ER_NO_SUCH_TABLE
	LockWaitTimeout = 1205 // ER_LOCK_WAIT_TIMEOUT
	Deadlock        = 1213 // ER_LOCK_DEADLOCK
	NoSavepoint     = 1305 // ER_SP_DOES_NOT_EXIST
	CannotLog       = 1665 // ER_BINLOG_STMT_MODE_AND_ROW_ENGINE
)

// mysqlFaults classifies the MySQL and MariaDB errors whose SQLSTATE is either generic ("HY000") or
// would suggest the wrong fault.
var mysqlFaults = map[uint64]idempotency.Fault{
	3:               unclear,  // a file cannot be written, usually a temporary one
	5:               database, // out of memory
	1004:            unclear,  // a file cannot be created
	1016:            unclear,  // a file cannot be opened
	1020:            database, // the row has changed since the snapshot
	1021:            database, // disk full
	1024:            unclear,  // a file cannot be read
	1026:            database, // a file cannot be written
	1030:            unclear,  // storage engine error
	1037:            database, // out of memory
	1041:            database, // out of memory
	1114:            database, // table full, usually because the disk is
	1129:            database, // host blocked
	1135:            database, // no thread can be created
	1153:            unclear,  // packet too large: the server closes the connection, so it looks like a lost one
	1180:            database, // an error during COMMIT
	1181:            database, // an error during ROLLBACK
	1194:            database, // the table needs a repair
	1195:            database, // the repair of the table has failed
	1203:            database, // too many connections for this user
	LockWaitTimeout: database,
	1206:            database, // no room for more locks
	1226:            database, // the user has exceeded a resource limit
	1290:            database, // read_only: the server has become a replica
	1297:            database, // temporary storage engine error
	1317:            unclear,  // query interrupted
	1412:            database, // the table has changed since the snapshot
	1461:            database, // max_prepared_stmt_count, which all clients share
	1598:            database, // the binary log cannot be written
	1613:            database, // XA transaction timeout
	1614:            database, // XA transaction deadlock
	1615:            database, // the statement must be prepared again
	1637:            database, // too many transactions at once
	1689:            database, // a lock wait gave way to an exclusive lock
	1712:            unclear,  // a corrupt index
	1810:            database, // an I/O error while reading
	1811:            database, // an I/O error while writing
	1836:            database, // read-only mode
	1874:            database, // innodb_read_only
	1877:            unclear,  // a corrupt table
	1878:            unclear,  // a temporary file cannot be written
	1881:            database, // innodb_force_recovery
	1927:            database, // connection killed
	1969:            unclear,  // max_statement_time, because of a lock or a slow statement
	2002:            database, // a proxy cannot reach its server's socket
	2003:            database, // a proxy cannot reach its server's port
	2006:            database, // a proxy's server has gone away
	2013:            unclear,  // a proxy has lost its server, or has ended a slow statement
	3015:            database, // the storage engine is out of memory
	3019:            database, // undo log full
	3024:            unclear,  // max_execution_time
	3032:            database, // offline_mode
	3058:            database, // a deadlock in GET_LOCK
	3100:            unclear,  // replication refuses the transaction, because of its size or a lost group
	3132:            database, // a deadlock in the locking service
	3133:            database, // a timeout in the locking service
	3168:            database, // the server is not available
	3169:            database, // session killed
	3177:            database, // the storage engine refuses a lock
	3572:            database, // NOWAIT
	3675:            database, // disk full
	3781:            database, // a timeout while a new primary catches up
	3782:            database, // killed while a new primary catches up
	3783:            database, // the member has left its group while a new primary catches up
	3950:            database, // out of memory
	3985:            database, // no room for more metadata locks
	3989:            database, // the schema is read-only
	4031:            database, // disconnected after inactivity
	4081:            unclear,  // global_connection_memory_limit on MySQL, but an invalid statement on MariaDB
}

// mysqlStates lists the error numbers for each SQLSTATE that the library acts on, because driver
// versions before 1.7 report only the number. For class 42, it includes only the errors that
// leftover session state can cause. If a number is also in mysqlFaults, that entry decides its
// fault.
var mysqlStates = map[string][]uint64{
	// The server rejected the connection, or the connection failed.
	"08004": {
		1040, // ER_CON_COUNT_ERROR
		1251, // ER_NOT_SUPPORTED_AUTH_MODE
	},
	"08S01": {
		1042, // ER_BAD_HOST_ERROR
		1043, // ER_HANDSHAKE_ERROR
		1047, // ER_UNKNOWN_COM_ERROR
		1053, // ER_SERVER_SHUTDOWN
		1080, // ER_FORCING_CLOSE
		1081, // ER_IPSOCK_ERROR
		1152, // ER_ABORTING_CONNECTION
		1153, // ER_NET_PACKET_TOO_LARGE
		1154, // ER_NET_READ_ERROR_FROM_PIPE
		1155, // ER_NET_FCNTL_ERROR
		1156, // ER_NET_PACKETS_OUT_OF_ORDER
		1157, // ER_NET_UNCOMPRESS_ERROR
		1158, // ER_NET_READ_ERROR
		1159, // ER_NET_READ_INTERRUPTED
		1160, // ER_NET_ERROR_ON_WRITE
		1161, // ER_NET_WRITE_INTERRUPTED
		1184, // ER_NEW_ABORTING_CONNECTION
		1189, // ER_MASTER_NET_READ
		1190, // ER_MASTER_NET_WRITE
		1218, // ER_CONNECT_TO_MASTER
		3068, // ER_NET_OK_PACKET_TOO_LARGE
	},

	// A value is too long or invalid.
	"22001": {1406}, // ER_DATA_TOO_LONG
	"22007": {
		1292, // ER_TRUNCATED_WRONG_VALUE
		1366, // ER_TRUNCATED_WRONG_VALUE_FOR_FIELD
		1367, // ER_ILLEGAL_VALUE_FOR_TYPE
	},

	// The statement isn't allowed in the transaction's current state.
	"25000": {
		1179, // ER_CANT_DO_THIS_DURING_AN_TRANSACTION
		1207, // ER_READ_ONLY_TRANSACTION
	},
	"25001": {1568}, // ER_CANT_CHANGE_TX_CHARACTERISTICS
	"25006": {1792}, // ER_CANT_EXECUTE_IN_READ_ONLY_TRANSACTION

	// The server rolled back the transaction.
	"40000": {3101}, // ER_TRANSACTION_ROLLBACK_DURING_COMMIT
	"40001": {Deadlock},

	// The syntax is invalid, access is denied, or an object is missing or already exists.
	"42000": {
		1044, // ER_DBACCESS_DENIED_ERROR
		1055, // ER_WRONG_FIELD_WITH_GROUP
		1064, // ER_PARSE_ERROR
		1104, // ER_TOO_BIG_SELECT
		1140, // ER_MIX_OF_GROUP_FUNC_AND_FIELDS
		1143, // ER_COLUMNACCESS_DENIED_ERROR
		1227, // ER_SPECIFIC_ACCESS_DENIED_ERROR
		1370, // ER_PROCACCESS_DENIED_ERROR
		1461, // ER_MAX_PREPARED_STMT_COUNT_REACHED
		1630, // ER_FUNC_INEXISTENT_NAME_COLLISION
		NoDatabase,
		Denied,
		NoSavepoint,
	},
	"42S01": {TableExists},
	"42S02": {
		1051, // ER_BAD_TABLE_ERROR
		1109, // ER_UNKNOWN_TABLE
		NoTable,
	},
	"42S22": {1054}, // ER_BAD_FIELD_ERROR
}

// mysqlState returns the SQLSTATE for an error number that the driver reported without one.
func mysqlState(number uint64) string {
	for state, numbers := range mysqlStates {
		if slices.Contains(numbers, number) {
			return state
		}
	}
	return generalError
}
