/**
 * Keeps a busy server from making an application's own SQL transaction (`transactWith`) fail again and again.
 *
 * A server's timers and its next wake-up time normally share one row, its _agenda_. Suppose that the application sets
 * a timer with `transactWith`. Before its `COMMIT`, the server handles a call that sets another timer, which changes
 * that row. The `COMMIT` fails, and so would every retry.
 *
 * The cure is to _split_ the agenda: the timers move to rows of their own, so the agenda's row changes only with the
 * wake-up time. The library does not learn the result of a `COMMIT`. So this module polls the agendas that a
 * `transactWith` has read, and splits them if another transaction changes one first.
 *
 * Owner: a background task of the tenant layer. At most one runs for the first agenda of a `transactWith`.
 *
 * 1. A split changes only who commits first. One that is lost, late or needless costs nothing but time.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { logDebug } from "../../../base/telemetry/logging.ts"
import { CurrentTenantStarter, type TenantStarter } from "../../../store/tenant/lifetime.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import { Agenda, type AgendaKeys } from "./agenda.ts"

/** The delays between the checks of the rows, in milliseconds. */
const CHECK_DELAYS_MILLIS = [10, 40, 150, 600, 2_400]

const CONCURRENT_SPLITS = 16

const WATCHED = Symbol.for("effect-dgen/server/watchedAgendas")

/** The agendas for which a tenant layer is running a task. */
const agendasWithTask = memoize((_start: TenantStarter) => new Set<string>())

/** Adds an agenda to those that are polled once the `transactWith` has returned its result. */
export const splitIfOvertaken = (agenda: Agenda): void => {
  const { keys, tx } = agenda
  const watched = tx.getLocal<Map<string, Agenda>>(WATCHED) ?? new Map<string, Agenda>()
  if (watched.size === 0) {
    tx.setLocal(WATCHED, watched)
    tx.onResult.push(() => startWatching(tx, keys.prefixString, [...watched.values()]))
  }
  watched.set(keys.prefixString, agenda)
}

const startWatching = (tx: Attempt, firstServer: string, agendas: ReadonlyArray<Agenda>): void => {
  const startTask = Context.get(tx.keyspace.services, CurrentTenantStarter)
  if (startTask === undefined || agendasWithTask(startTask).has(firstServer)) return
  agendasWithTask(startTask).add(firstServer)
  startTask(agendas, (tenant) =>
    watchRows(tenant, agendas).pipe(
      Effect.catchCause((cause) => logDebug("failed to split an agenda", cause)),
      Effect.map(() => {
        agendasWithTask(startTask).delete(firstServer)
      })
    ))
}

const MISSING = ""

const toComparable = (bytes: Uint8Array | undefined): string => bytes === undefined ? MISSING : Bytes.toHex(bytes)

/** Polls the rows until one changes. Unless the change is the transaction's own commit, it splits all of them. */
const watchRows = Effect.fnUntraced(function*(tenant: TenantRuntime, agendas: ReadonlyArray<Agenda>) {
  const read = Effect.map(
    runTransaction(tenant, (tx) => allReads(agendas.map(({ keys }) => tx.get(keys.agenda, "snapshot")))),
    (rows) => rows.map(toComparable)
  )
  const afterOwnCommit = agendas.map(({ keys, stored, tx }) => toComparable(tx.applyWrites(keys.agenda, stored)))
  const before = agendas.map(({ stored }) => toComparable(stored))
  // A row is missing in the store if an earlier `transactWith` of the same transaction has created it.
  const hasChanged = (row: string, index: number) => row !== MISSING && row !== before[index]
  for (const millis of CHECK_DELAYS_MILLIS) {
    yield* Effect.sleep(millis)
    const rows = yield* read
    if (!rows.some(hasChanged)) continue
    const hasCommitted = rows.some((row, index) => hasChanged(row, index) && row === afterOwnCommit[index])
    if (hasCommitted) return
    yield* Effect.forEach(agendas, ({ keys }) => runTransaction(tenant, (tx) => split(tx, keys)), {
      concurrency: CONCURRENT_SPLITS
    })
    return
  }
})

const split = (tx: Attempt, keys: AgendaKeys): Effect.Effect<void> => {
  tx.contendFor(keys, "write")
  return Effect.map(tx.get(keys.agenda), (row) => {
    if (row !== undefined) new Agenda(tx, keys, row).split()
  })
}
