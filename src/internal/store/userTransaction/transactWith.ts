/**
 * Runs a transaction effect inside the application's own PostgreSQL transaction, so that both commit or neither does
 * (`docs/decisions/0041-caller-managed-transactions.md`). For example, an order's row and the job that ships it are
 * then never stored without each other.
 *
 * The effect runs once, and cannot commit by itself. Its writes and read conflicts are _staged_: stored in a row that a
 * trigger validates and applies at the application's COMMIT. A _call_ is one use of `transactWith`, and one SQL
 * transaction can make several.
 *
 * Owner: the calling fiber. The application owns the PostgreSQL transaction and commits it or rolls it back.
 *
 * 1. All statements run on the application's connection. The call waits for a connection of the backend layer only if
 *    the store has a new _incarnation_ (it was restarted, replaced or restored), or to confirm that its reads are
 *    durable, and then for a limited time.
 * 2. No local notifications are sent and nothing is cached, because this code never learns whether the transaction
 *    commits. Replies and notifications arrive through the store, as they do for external commits.
 * 3. Read conflicts are staged even if the effect writes nothing, because the application's own writes may depend on
 *    those reads.
 * 4. An effect that writes nothing, or fails, returns only when what it read is durable. The result of an effect that
 *    writes is provisional until the application's COMMIT, which follows the data that it read in the WAL.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type { Backend, CommitRequest, DriverTransaction } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import type { Transaction } from "../../../Transaction.ts"
import { toAttemptError, toBackendError } from "../../backend/postgres/common/errors.ts"
import { MAX_INDEXED_KEY_BYTES, type Partition, partitionOf } from "../../backend/postgres/common/partitions.ts"
import { type ReadWriteSet, toReadWriteSet } from "../../backend/postgres/common/writeSet.ts"
import { internalsByBackend, type PostgresInternals } from "../../backend/postgres/driver/internals.ts"
import { backendError, closedError } from "../../backend/shared/errors.ts"
import { VERSIONSTAMP_BYTES } from "../../backend/shared/values.ts"
import { CurrentLocalHosts } from "../messaging/localHosts.ts"
import { CurrentPendingReplies } from "../messaging/pendingReplies.ts"
import type { TenantRuntime } from "../tenant/service.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../transaction/attempt/service.ts"
import { foundRows } from "../transaction/reads/existence.ts"
import { runOnce } from "../transaction/retries/runAttempt.ts"
import { CallReader } from "./callReader.ts"
import { differentStoreError, invalidArgument, misconfiguration, type UserClient } from "./clientAdapter.ts"
import { partitionToHex, UserCall, type UserTransactionInfo } from "./userCall.ts"

/** Maximum wait in milliseconds for work that needs a connection of the backend layer. */
const LAYER_TIMEOUT_MILLIS = 5_000

const unavailable = (problem: string): BackendError =>
  backendError("Unavailable", `PostgresBackend.transactWith: ${problem}`)

const incarnationError = (): BackendError =>
  unavailable(
    "the server was restarted or replaced, or the store was restored. Roll back and retry. If the error persists, the " +
      "client is connected to a copy of the tenant's database. Connect it to the same database as PostgresBackend.layer"
  )

/** Waits until the commits that a call can see are durable. */
const confirmReads = ({ context }: PostgresInternals, partition: Partition, sqlTransaction: UserTransactionInfo) =>
  Effect.tryPromise({
    try: () => context.durability.confirm(sqlTransaction.incarnation!, partition, BigInt(sqlTransaction.version)),
    catch: (cause) => toAttemptError(cause, "read")
  }).pipe(Effect.timeoutOrElse({
    duration: LAYER_TIMEOUT_MILLIS,
    orElse: () =>
      Effect.fail(unavailable(
        "the effect read a commit that is not yet known to be durable. A synchronous standby may be away, or a pooler " +
          "may have no free connection. Roll back and retry"
      ))
  }))

/**
 * Begins the call, and checks that the client and the tenant layer use the same incarnation of the same store. If they
 * do not, the tenant layer may have yet to notice a restart or a restore. It gets time for that, and the call begins
 * again.
 */
const beginCall = Effect.fnUntraced(
  function*(call: UserCall, { prefix, recovery }: TenantRuntime, { context, storeId }: PostgresInternals) {
    if (context.isClosed) return yield* closedError()
    const { incarnations, readPool } = context
    const isCurrent = ({ incarnation, isRemoved }: UserTransactionInfo) =>
      incarnation === incarnations.current && !isRemoved && !recovery.isPending
    const first = yield* call.begin(partitionOf(prefix))
    if (first.storeId !== storeId) return yield* differentStoreError()
    if (isCurrent(first)) return first
    if (first.isRemoved && first.incarnation === incarnations.current) recovery.recordRefusal()
    const verify = Effect.tryPromise({
      try: () => readPool.use((connection) => incarnations.verify(connection)),
      catch: (cause) => toBackendError(cause, "connect")
    })
    yield* Effect.timeoutOption(Effect.andThen(verify, recovery.await), LAYER_TIMEOUT_MILLIS)
    const second = yield* call.begin(partitionOf(prefix))
    return isCurrent(second) ? second : yield* incarnationError()
  }
)

/** Returns whether the transaction keeps one snapshot until it ends. */
const hasFixedSnapshot = ({ isolation }: UserTransactionInfo): boolean =>
  isolation === "repeatable read" || isolation === "serializable"

/** Explains why the commit could not check the read conflicts of a call, or returns `undefined` if it can. */
const findUncheckableRead = (
  sqlTransaction: UserTransactionInfo,
  { readKeys, readRanges }: ReadWriteSet
): string | undefined => {
  if (!hasFixedSnapshot(sqlTransaction)) return undefined
  const hasLongKey = readKeys.some((key) => key.length > MAX_INDEXED_KEY_BYTES)
  if (readRanges.length === 0 && !hasLongKey) return undefined
  const subject = hasLongKey ? `a key of more than ${MAX_INDEXED_KEY_BYTES} bytes` : "a range of keys"
  const isolation = sqlTransaction.isolation.toUpperCase()
  return `the effect depends on ${subject}, which cannot be checked at ${isolation}. ` +
    "The transaction does not see rows that others insert after its snapshot, so it could miss a conflict. " +
    "Run the SQL transaction at READ COMMITTED. Or, if it is your own read and may be out of date, pass " +
    "{ snapshot: true } to that read"
}

/** Returns a copy of the tenant that delivers no notifications or replies within this process, as the caller may roll back. */
const withoutLocalNotifications = (tenant: TenantRuntime) => {
  const notifier: Backend["Service"]["notifier"] = { notify: () => {}, listen: () => () => {} }
  return {
    ...tenant,
    backend: { ...tenant.backend, notifier },
    services: Context.omit(CurrentPendingReplies, CurrentLocalHosts)(tenant.services)
  }
}

/**
 * Stages a commit request. `sqlTransaction.userVersions` counts the versionstamps (ids in commit order, as of queued
 * messages) that this call and the earlier ones have used. `sqlTransaction.bytes` is the size of the earlier calls
 * only.
 */
const stage = Effect.fnUntraced(function*(
  call: UserCall,
  reader: CallReader,
  sqlTransaction: UserTransactionInfo,
  request: CommitRequest,
  attempt: Attempt
): Effect.fn.Return<void, BackendError> {
  if (request.watches.length > 0) {
    return yield* invalidArgument(
      "watches are not supported, because the library cannot know whether the client will commit"
    )
  }
  if (request.mutations.length + request.readConflicts.length === 0) return
  const readsAndWrites = yield* Effect.try({
    try: () => toReadWriteSet(request),
    catch: (cause) => toBackendError(cause, "read")
  })
  const problem = findUncheckableRead(sqlTransaction, readsAndWrites)
  if (problem !== undefined) return yield* invalidArgument(problem)
  yield* call.stage(
    { ...sqlTransaction, bytes: sqlTransaction.bytes + readsAndWrites.bytes },
    readsAndWrites,
    yield* reader.digests(readsAndWrites, foundRows(attempt))
  )
})

/** Runs a transaction effect inside the transaction that is open on `client`. */
export const runInUserTransaction = Effect.fnUntraced(function*<A, E>(
  tenant: TenantRuntime,
  client: UserClient,
  effect: Effect.Effect<A, E, Transaction>
): Effect.fn.Return<A, E | BackendError> {
  const internals = internalsByBackend.get(tenant.backend)
  if (internals === undefined) {
    return yield* misconfiguration(`the tenant's store is ${tenant.backend.name}, not PostgreSQL`)
  }
  const { pendingCommits } = internals.context
  // The tenant's part of the store, which has its own commit lock.
  const partition = partitionOf(tenant.prefix)
  const call = new UserCall(client, internals)
  const sqlTransaction = yield* beginCall(call, tenant, internals)
  // With a fixed snapshot, COMMIT leaves the writes for the partition's next commit to apply. They must not pile up.
  if (hasFixedSnapshot(sqlTransaction) && sqlTransaction.previousPartition !== partitionToHex(partition)) {
    pendingCommits.limitBacklog(partition)
  }
  const reader = new CallReader(call, tenant, pendingCommits, BigInt(sqlTransaction.version))
  let attempt: Attempt | undefined
  const body = Effect.flatMap(CurrentAttempt, (tx) => {
    attempt = tx
    reader.timeSlices = tx.timeSlices
    // All calls of the SQL transaction commit together, so they share the size limit and the numbering of
    // versionstamps.
    tx.size += sqlTransaction.bytes
    for (let i = 0; i < sqlTransaction.userVersions; i++) tx.nextUserVersion()
    return effect
  })
  // A driver that reads through the application's connection, and stages instead of committing.
  const driver: DriverTransaction = {
    readVersion: reader.readVersion,
    get: reader.get,
    getRange: reader.getRange,
    commit: (request) => {
      const mustConfirm = reader.hasUnconfirmedReads && request.mutations.length === 0
      const confirmed = mustConfirm ? confirmReads(internals, partition, sqlTransaction) : Effect.void
      const staged = stage(
        call,
        reader,
        { ...sqlTransaction, userVersions: attempt!.nextUserVersion() },
        request,
        attempt!
      )
      return Effect.as(Effect.andThen(confirmed, staged), new Uint8Array(VERSIONSTAMP_BYTES))
    },
    close: () => {}
  }
  yield* tenant.backend.clockCheck?.confirm() ?? Effect.void
  return yield* runOnce({ ...withoutLocalNotifications(tenant), isCallerManaged: true }, driver, body)
})
