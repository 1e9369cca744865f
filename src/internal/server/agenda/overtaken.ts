/**
 * Keeps a busy server from starving a caller-managed transaction that depends on a packed agenda, which the server can write
 * with every message. The library does not learn the result of such a transaction. It therefore splits the agendas of a
 * call if somebody else changes one of them first, so that the application's retry succeeds.
 *
 * Owner: a task of the tenant layer, of which at most one runs for the first agenda of a call.
 *
 * 1. A split changes only who commits first. One that is lost, late or needless costs nothing but time.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Bytes from "../../base/encoding/bytes.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { logDebug } from "../../base/telemetry/logging.ts"
import { CurrentTenantStarter, type TenantStarter } from "../../store/tenant/lifetime.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../store/transaction/retries/retryLoop.ts"
import { Agenda, type AgendaKeys } from "./agenda.ts"
import { toRow } from "./row.ts"

/** The delays between the checks of the rows, in milliseconds. */
const CHECK_DELAYS_MILLIS = [10, 40, 150, 600, 2_400]

const CONCURRENT_SPLITS = 16

const WATCHED = Symbol.for("effect-dgen/server/watchedAgendas")

/** The agendas for which a tenant layer is running a task. */
const agendasWithTask = memoize((_start: TenantStarter) => new Set<string>())

export const splitIfOvertaken = (agenda: Agenda): void => {
  const { keys, tx } = agenda
  const watched = tx.getLocal<Map<string, Agenda>>(WATCHED) ?? new Map<string, Agenda>()
  if (watched.size === 0) {
    tx.setLocal(WATCHED, watched)
    tx.onResult.push(() => startWatching(tx, keys.prefixString, [...watched.values()]))
  }
  watched.set(keys.prefixString, agenda)
}

const startWatching = (tx: Attempt, id: string, agendas: ReadonlyArray<Agenda>): void => {
  const start = Context.get(tx.keyspace.services, CurrentTenantStarter)
  if (start === undefined || agendasWithTask(start).has(id)) return
  agendasWithTask(start).add(id)
  start(agendas, (tenant) =>
    watchRows(tenant, agendas).pipe(
      Effect.catchCause((cause) => logDebug("failed to split an agenda", cause)),
      Effect.map(() => {
        agendasWithTask(start).delete(id)
      })
    ))
}

const toComparable = (bytes: Uint8Array | undefined): string => bytes === undefined ? "" : Bytes.toHex(bytes)

/** Polls the rows until one changes. Unless the change is the transaction's own commit, it splits all of them. */
const watchRows = Effect.fnUntraced(function*(tenant: TenantRuntime, agendas: ReadonlyArray<Agenda>) {
  const read = Effect.map(
    runTransaction(tenant, (tx) => allReads(agendas.map(({ keys }) => tx.get(keys.agenda, "snapshot")))),
    (rows) => rows.map(toComparable)
  )
  const written = agendas.map(({ keys, stored, tx }) => toComparable(tx.applyWrites(keys.agenda, stored)))
  // A request in a row can come from an earlier call of the same transaction, and is then not in the store.
  const hasRequest = agendas.some(({ stored }) => toRow(stored).splits > 0)
  const before = hasRequest ? yield* read : agendas.map(({ stored }) => toComparable(stored))
  for (const millis of CHECK_DELAYS_MILLIS) {
    yield* Effect.sleep(millis)
    const rows = yield* read
    if (rows.every((row, index) => row === before[index])) continue
    const hasCommitted = rows.some((row, index) => row !== before[index] && row === written[index])
    if (hasCommitted) return
    yield* Effect.forEach(agendas, ({ keys }) => runTransaction(tenant, (tx) => split(tx, keys)), {
      concurrency: CONCURRENT_SPLITS
    })
    return
  }
})

const split = (tx: Attempt, keys: AgendaKeys): Effect.Effect<void> => {
  tx.contendFor(keys, "write")
  return Effect.flatMap(
    tx.get(keys.agenda),
    (row) => row === undefined ? Effect.void : new Agenda(tx, keys, row).split()
  )
}
