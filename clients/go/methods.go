package holdfast

// The gRPC methods that the client calls.
const (
	methodMap              = "/holdfast.v1.Cluster/Map"
	methodGet              = "/holdfast.v1.Kv/Get"
	methodPut              = "/holdfast.v1.Kv/Put"
	methodDelete           = "/holdfast.v1.Kv/Delete"
	methodIncrement        = "/holdfast.v1.Kv/Increment"
	methodTxn              = "/holdfast.v1.Kv/Txn"
	methodBatchGet         = "/holdfast.v1.Kv/BatchGet"
	methodBatchWrite       = "/holdfast.v1.Kv/BatchWrite"
	methodScan             = "/holdfast.v1.Kv/Scan"
	methodWatch            = "/holdfast.v1.Kv/Watch"
	methodSessionOpen      = "/holdfast.v1.Session/Open"
	methodSessionKeepAlive = "/holdfast.v1.Session/KeepAlive"
	methodSessionClose     = "/holdfast.v1.Session/Close"
	methodLeaseGrant       = "/holdfast.v1.Lease/Grant"
	methodLeaseKeepAlive   = "/holdfast.v1.Lease/KeepAlive"
	methodLeaseRevoke      = "/holdfast.v1.Lease/Revoke"
	methodLeaseTimeToLive  = "/holdfast.v1.Lease/TimeToLive"
	methodLockAcquire      = "/holdfast.v1.Lock/Acquire"
	methodLockKeepAlive    = "/holdfast.v1.Lock/KeepAlive"
	methodLockRelease      = "/holdfast.v1.Lock/Release"
	methodLockInspect      = "/holdfast.v1.Lock/Inspect"
)
