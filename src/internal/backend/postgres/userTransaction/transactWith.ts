/**
 * A transaction effect as part of a transaction that is open on a user's client.
 *
 * Owner: the calling fiber. The transaction is the user's, who commits it or rolls it back.
 *
 * 1. The effect reads through the store's own connections, from one snapshot, and over it sees what earlier calls of the same
 *    transaction wrote: that lies in a row of the transaction (`backend/postgres/stagedWrites.ts`), which is written anew with each call.
 * 2. Nobody of this process is told anything, and nothing is remembered: whether the transaction commits is not known here.
 *    Answers and wake-ups go the way of those from other processes.
 * 3. What it relies on is held even if it writes nothing, because the user may write what follows from it.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type { Backend, CommitRequest, DriverTransaction } from "../../../../Backend.ts"
import { BackendError, InvalidArgument } from "../../../../BackendError.ts"
import type { Transaction } from "../../../../Transaction.ts"
import { CurrentLocalHosts } from "../../../tenant/localHosts.ts"
import { CurrentPendingReplies } from "../../../tenant/pendingReplies.ts"
import type { TenantRuntime } from "../../../tenant/service.ts"
import type { Attempt } from "../../../transaction/attempt.ts"
import { runOnce } from "../../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../../transaction/service.ts"
import { type PostgresInternals, getInternals } from "../layer.ts"
import { partitionOf } from "../partitions.ts"
import { type StagedWrites, decodeStagedWrites, stageWritesSql, type UserTransactionInfo, transactionInfoSql, parseTransactionInfo } from "../stagedWrites.ts"
import { PostgresTransaction } from "../transaction.ts"
import { queryText, type UserClient } from "./clientAdapter.ts"

const VERSIONSTAMP_BYTES = 10

const invalidArgument = (message: string): BackendError =>
  new BackendError({ reason: new InvalidArgument({ message: `PostgresBackend.transactWith: ${message}` }) })

const validateTransaction = ({ isFinalized, isolation, readOnly, storeId }: UserTransactionInfo, internals: PostgresInternals): string | undefined => {
  if (storeId !== internals.storeId) return "the client's database, or its schema, holds another store than the tenant's"
  if (isolation !== "read committed") {
    return `the client's transaction is ${isolation.toUpperCase()}, and must be READ COMMITTED: begin it with ` +
      "BEGIN ISOLATION LEVEL READ COMMITTED. What the effect reads is checked all the same"
  }
  if (readOnly) return "the client's transaction is READ ONLY"
  return isFinalized ? "SET CONSTRAINTS has committed what came before: make no call after it" : undefined
}

/** What earlier calls of the transaction wrote is written again, and so it can be read. */
const replayStagedWrites = (tx: Attempt, staged: StagedWrites): void => {
  for (const { begin, end } of staged.clears) tx.clearRange(begin, end)
  for (const { key, value } of staged.writes) {
    if (value === undefined) tx.clear(key)
    else tx.set(key, value)
  }
  for (const { key, operand } of staged.adds) tx.add(key, operand)
  for (const { key, keyOffset, value, valueOffset } of staged.versionstamped) {
    if (keyOffset >= 0) tx.setVersionstampedKey(key, keyOffset, value)
    else tx.setVersionstampedValue(key, value, valueOffset)
  }
  for (let i = 0; i < staged.userVersions; i++) tx.nextUserVersion()
}

/** A driver's transaction whose commit is the user's. */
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

/** The place of a transaction that nobody in this process hears of (2). */
const withoutLocalNotifications = (tenant: TenantRuntime) => {
  const notifier: Backend["Service"]["notifier"] = { notify: () => {}, listen: () => () => {} }
  return {
    ...tenant,
    backend: { ...tenant.backend, notifier },
    services: Context.omit(CurrentPendingReplies, CurrentLocalHosts)(tenant.services)
  }
}

/** Runs a transaction effect as part of the transaction that is open on a client. */
export const runInUserTransaction = Effect.fnUntraced(function*<A, E>(
  tenant: TenantRuntime,
  client: UserClient,
  effect: Effect.Effect<A, E, Transaction>
): Effect.fn.Return<A, E | BackendError> {
  const internals = getInternals(tenant.backend)
  if (internals === undefined) return yield* invalidArgument(`the tenant's store is ${tenant.backend.name}, and not PostgreSQL`)
  const { context, storeId } = internals
  const info = yield* Effect.map(queryText(client, transactionInfoSql(context.schema)), parseTransactionInfo)
  const problem = validateTransaction(info, internals)
  if (problem !== undefined) return yield* invalidArgument(problem)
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
      return yield* invalidArgument("nothing can be watched: whether the client commits is not known here")
    }
    if (request.mutations.length + request.readConflicts.length === 0) return
    const input = yield* transaction.toCommitInput(request)
    transaction.close()
    const sql = stageWritesSql({ schema: context.schema, storeId }, info, partition, attempt!.nextUserVersion(), [
      ...staged.reads,
      input
    ])
    yield* queryText(client, sql)
  })
  return yield* runOnce(withoutLocalNotifications(tenant), makeStagingDriver(transaction, stage), body)
})
