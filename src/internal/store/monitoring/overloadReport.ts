/**
 * Tells operators of an overload: in the log, and in the _registry_, the stored rows that describe each process to the
 * tools. The _subject_ of an overload is the name of a server definition whose calls are rejected, or `null` for the
 * other requests of a tenant layer (`store/transaction/overload/waitingRequests.ts`).
 *
 * Owner: one fiber in the tenant layer's scope for each subject that is overloaded.
 *
 * 1. An overload has ended when no request was rejected or late for `QUIET_MILLIS`. Until then, further such requests
 *    are only counted.
 * 2. A backend layer logs one start and one end, however many of its tenants and definitions are affected.
 * 3. A row in the registry expires unless it is renewed, so neither a crash nor a failed deletion leaves a problem behind.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import * as Tuple from "../../../Tuple.ts"
import { isYoungGenerationSmall } from "../../base/memory/youngGeneration.ts"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import { telemetrySettings } from "../../base/telemetry/settings.ts"
import { monotonicMillis } from "../../base/time/clock.ts"
import { registryPrefix } from "../keys/layout.ts"
import type { TenantRuntime } from "../tenant/service.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import { runTransaction } from "../transaction/retries/retryLoop.ts"

const QUIET_MILLIS = 10_000

const RENEWAL_MILLIS = 10_000

/** Allows for a late renewal and for clock skew. */
const EXPIRY_MILLIS = 30_000

/**
 * Maximum number of subjects that get a row. Each row costs a transaction for each renewal, which thousands of tenants
 * must not add to an overload.
 */
const MAX_ROWS = 200

const KIND = "overloaded"

type Subject = string | null

/** What a backend layer has recorded since its overload began. */
interface Episode {
  calls: number
  requests: number
  /** The number of overloaded subjects in all tenants. */
  subjects: number
  rows: number
}

const episodeOf = memoizeAcrossCopies(
  "overloadEpisodes",
  (_backend: TenantRuntime["backend"]): Episode => ({ calls: 0, requests: 0, subjects: 0, rows: 0 })
)

/** The monotonic time of the latest record for each subject that is being reported. */
const latestOf = memoizeAcrossCopies("latestOverloads", (_tenant: TenantRuntime) => new Map<Subject, number>())

/** Records a call that was rejected, or another request that was not served in time. `caller` is the context of its fiber. */
export const recordOverload = (tenant: TenantRuntime, name: Subject, caller: Context.Context<never>): void => {
  const latest = latestOf(tenant)
  const isReported = latest.has(name)
  latest.set(name, monotonicMillis(Context.get(tenant.context, Clock.Clock)))
  episodeOf(tenant.backend)[name === null ? "requests" : "calls"]++
  if (isReported) return
  const context = Context.merge(Context.makeUnsafe<never>(telemetrySettings(caller)), tenant.context)
  Fiber.runIn(runForkClean(context)(report(tenant, name)), tenant.scope)
}

/** Returns what a row of the registry says about an overload, unless it has expired or is of another kind. */
export const parseOverloadRow = ([kind, definition, startedMillis, renewedMillis]: Tuple.Tuple, nowMillis: number) => {
  const isSubject = typeof definition === "string" || definition === null
  if (kind !== KIND || !isSubject || typeof startedMillis !== "number") return undefined
  const isCurrent = typeof renewedMillis === "number" && Math.abs(nowMillis - renewedMillis) < EXPIRY_MILLIS
  return isCurrent ? { definition, startedMillis } : undefined
}

/** Logs without the limit on repeated lines, which could hide the end of an overload whose start was logged. */
const log = (text: string) => logWarning(text, undefined, { firstEntries: Infinity })

const describeStart = (name: Subject): string =>
  name === null
    ? "the process is overloaded: transactions, reads or casts wait too long for the store. " +
      "Add capacity or reduce the load"
    : `${name}: the process is overloaded, and has begun to reject calls with Overloaded. ` +
      "Add capacity or reduce the load, or look for a blocked server with `tenants problems`"

const describeMemory = (): string =>
  isYoungGenerationSmall()
    ? ". V8's young generation is very small in this process, so garbage collection takes much of its CPU time. " +
      "Give the process at least 512 MB of memory, and set NODE_OPTIONS=--max-semi-space-size=32 before Node starts"
    : ""

const describeEnd = ({ calls, requests }: Episode): string =>
  "the process is no longer overloaded" +
  (calls === 0 ? "" : `. It has rejected ${calls} ${calls === 1 ? "call" : "calls"}`) +
  (requests === 0
    ? ""
    : `. Of its transactions, reads and casts, ${requests} started late, lost their caller or were rejected`)

const report = Effect.fnUntraced(function*(tenant: TenantRuntime, name: Subject) {
  const episode = episodeOf(tenant.backend)
  const hasRow = episode.rows < MAX_ROWS
  const begin = Effect.suspend(() => {
    if (hasRow) episode.rows++
    episode.subjects++
    return episode.subjects > 1 ? Effect.void : log(describeStart(name) + describeMemory())
  })
  const end = () => {
    latestOf(tenant).delete(name)
    if (hasRow) episode.rows--
    episode.subjects--
    if (episode.subjects > 0) return Effect.void
    const text = describeEnd(episode)
    episode.calls = 0
    episode.requests = 0
    return log(text)
  }
  const startedMillis = Math.floor(yield* Clock.currentTimeMillis)
  const renew = Effect.forever(Effect.andThen(replaceRow(tenant, name, startedMillis), Effect.sleep(RENEWAL_MILLIS)))
  const quiet = awaitQuiet(tenant, name)
  yield* Effect.acquireUseRelease(begin, () => hasRow ? Effect.raceFirst(quiet, renew) : quiet, end)
  if (hasRow) yield* replaceRow(tenant, name, undefined)
})

const awaitQuiet = (tenant: TenantRuntime, name: Subject): Effect.Effect<void> =>
  Effect.clockWith((clock) => {
    const millis = latestOf(tenant).get(name)! + QUIET_MILLIS - monotonicMillis(clock)
    return millis > 0 ? Effect.andThen(Effect.sleep(millis), awaitQuiet(tenant, name)) : Effect.void
  })

/**
 * Writes the row, or deletes it if `startedMillis` is `undefined`. It does not use `withRole`
 * (`store/roles/registry.ts`), because a process that only calls would then send heartbeats for the rest of its
 * life. The calls themselves report a store that fails.
 */
const replaceRow = (tenant: TenantRuntime, name: Subject, startedMillis: number | undefined): Effect.Effect<void> => {
  const prefix = Tuple.pack([tenant.instance, KIND, name], registryPrefix(tenant.prefix))
  const write = (tx: Attempt) => {
    const { begin, end } = Tuple.range([], prefix)
    tx.clearRange(begin, end)
    if (startedMillis === undefined) return
    tenant.processRecord.renew(tx)
    tx.set(Tuple.pack([startedMillis, Math.floor(tx.timeMillis)], prefix), new Uint8Array(0))
  }
  const target = { ...tenant, commitMarkers: undefined }
  return Effect.ignore(runTransaction(target, (tx) => Effect.sync(() => write(tx)), { workClass: "interactive" }))
}
