/**
 * Runs a transaction effect inside a caller-managed transaction.
 *
 * Owner: the calling fiber. The application owns the PostgreSQL transaction and commits it or rolls it back.
 *
 * 1. The effect reads from one snapshot, through the backend layer's own connections. It also sees the writes of
 *    earlier calls in the same transaction. Those writes are staged in a row that each call replaces
 *    (`backend/postgres/stagedWrites.ts`).
 * 2. No local notifications are sent and nothing is cached, because this code never learns whether the transaction
 *    commits. Replies and notifications arrive through the store, as they do for external commits.
 * 3. Read conflicts are staged even if the effect writes nothing, because the application's own writes may depend on
 *    those reads.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type { Backend, CommitRequest, DriverTransaction } from "../../../../Backend.ts"
import type { BackendError } from "../../../../BackendError.ts"
import type { Transaction } from "../../../../Transaction.ts"
import { CurrentLocalHosts } from "../../../tenant/localHosts.ts"
import { CurrentPendingReplies } from "../../../tenant/pendingReplies.ts"
import type { TenantRuntime } from "../../../tenant/service.ts"
import type { Attempt } from "../../../transaction/attempt.ts"
import { runOnce } from "../../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../../transaction/service.ts"
import { toBackendError } from "../errors.ts"
import { getInternals, type PostgresInternals } from "../layer.ts"
import { partitionOf } from "../partitions.ts"
import {
  decodeStagedWrites,
  parseTransactionInfo,
  type StagedWrites,
  stageWritesSql,
  transactionInfoSql,
  type UserTransactionInfo
} from "../stagedWrites.ts"
import { PostgresTransaction } from "../transaction.ts"
import { VERSIONSTAMP_BYTES } from "../writeSet.ts"
import { invalidArgument, queryText, type UserClient } from "./clientAdapter.ts"

const validateTransaction = (
  { isFinalized, isolation, readOnly, storeId }: UserTransactionInfo,
  internals: PostgresInternals
): string | undefined => {
  if (storeId !== internals.storeId) {
    return "the client is connected to a different store than the tenant. Check its database and schema"
  }
  if (isolation !== "read committed") {
    return `the client's transaction is ${isolation.toUpperCase()}, but must be READ COMMITTED. Begin it with ` +
      "BEGIN ISOLATION LEVEL READ COMMITTED. The effect's reads are still checked for conflicts"
  }
  if (readOnly) return "the client's transaction is READ ONLY"
  return isFinalized
    ? "SET CONSTRAINTS has already applied the earlier calls. No further call is allowed in this transaction"
    : undefined
}

/** Applies the staged writes of earlier calls to the attempt, so that its reads see them. */
const replayStagedWrites = (tx: Attempt, staged: StagedWrites): void => {
  for (const mutation of staged.mutations) {
    if (mutation.op === "clearRange") tx.clearRange(mutation.begin, mutation.end)
    else if (mutation.op === "clear") tx.clear(mutation.key)
    else if (mutation.op === "set") tx.set(mutation.key, mutation.value)
    else if (mutation.op === "add") tx.add(mutation.key, mutation.operand)
    else if (mutation.op === "versionstampedKey") {
      tx.setVersionstampedKey(mutation.key, mutation.position, mutation.value)
    } else tx.setVersionstampedValue(mutation.key, mutation.value, mutation.position)
  }
  for (let i = 0; i < staged.userVersions; i++) tx.nextUserVersion()
}

/** Wraps a driver transaction so that `commit` stages the request instead of committing it. */
const makeStagingDriver = (
  transaction: PostgresTransaction,
  commit: (request: CommitRequest) => Effect.Effect<void, BackendError>
): DriverTransaction => ({
  get readVersion() {
    return transaction.readVersion
  },
  get: (key) => transaction.get(key),
  getRange: (begin, end, options) => transaction.getRange(begin, end, options),
  commit: (request) => Effect.as(commit(request), new Uint8Array(VERSIONSTAMP_BYTES)),
  close: () => transaction.close()
})

/** Returns a copy of the tenant that delivers no notifications or replies within this process (invariant 2). */
const withoutLocalNotifications = (tenant: TenantRuntime) => {
  const notifier: Backend["Service"]["notifier"] = { notify: () => {}, listen: () => () => {} }
  return {
    ...tenant,
    backend: { ...tenant.backend, notifier },
    services: Context.omit(CurrentPendingReplies, CurrentLocalHosts)(tenant.services)
  }
}

/** Runs a transaction effect inside the transaction that is open on `client`. */
export const runInUserTransaction = Effect.fnUntraced(function*<A, E>(
  tenant: TenantRuntime,
  client: UserClient,
  effect: Effect.Effect<A, E, Transaction>
): Effect.fn.Return<A, E | BackendError> {
  const internals = getInternals(tenant.backend)
  if (internals === undefined) {
    return yield* invalidArgument(`the tenant's store is ${tenant.backend.name}, not PostgreSQL`)
  }
  const { context, storeId } = internals
  const info = yield* Effect.map(queryText(client, transactionInfoSql(context.schema)), parseTransactionInfo)
  const problem = validateTransaction(info, internals)
  if (problem !== undefined) return yield* invalidArgument(problem)
  if (info.incarnation !== context.incarnations.current) {
    yield* Effect.tryPromise({
      try: () => context.readPool.use((connection) => context.incarnations.verify(connection)),
      catch: (cause) => toBackendError(cause, "connect")
    })
  }
  const partition = partitionOf(tenant.prefix)
  const staged = decodeStagedWrites(info, partition)
  const transaction = new PostgresTransaction(context)
  let attempt: Attempt | undefined
  const body = Effect.flatMap(CurrentAttempt, (tx) => {
    attempt = tx
    replayStagedWrites(tx, staged)
    return effect
  })
  const stage = Effect.fnUntraced(function*(request: CommitRequest): Effect.fn.Return<void, BackendError> {
    if (request.watches.length > 0) {
      return yield* invalidArgument(
        "watches are not supported, because the library cannot know whether the client will commit"
      )
    }
    if (request.mutations.length + request.readConflicts.length === 0) return
    const input = yield* transaction.toCommitInput(request)
    transaction.close()
    const sql = stageWritesSql(
      { ...context, storeId, incarnation: transaction.incarnation },
      info,
      partition,
      attempt!.nextUserVersion(),
      [
        ...staged.reads,
        input
      ]
    )
    yield* queryText(client, sql)
  })
  return yield* runOnce(withoutLocalNotifications(tenant), makeStagingDriver(transaction, stage), body)
})
