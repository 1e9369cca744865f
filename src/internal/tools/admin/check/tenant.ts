/**
 * A check of a tenant: its servers one by one, each in a transaction of its own, then the indexes of its definitions, its jobs
 * and durable actions, page by page. It reads by snapshot and writes nothing, so it disturbs nobody.
 *
 * What it says of one server, and of the counters of one type, is of one moment. What of an index and of a row is written
 * together is read together.
 */
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Result from "effect/Result"
import * as Stream from "effect/Stream"
import type { BackendError } from "../../../../BackendError.ts"
import type { Tenant } from "../../../../Tenant.ts"
import type { Transaction } from "../../../../Transaction.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../encoding/bytes.ts"
import * as Ranges from "../../../encoding/tuple/ranges.ts"
import { type Address, firstServer, serversPrefix } from "../../../server/storage/layout.ts"
import { libraryPrefix, processesPrefix } from "../../../tenant/layout.ts"
import { heartbeatKey } from "../../../tenant/processHeartbeat.ts"
import { CurrentTenant, type TenantRuntime } from "../../../tenant/service.ts"
import type { Attempt } from "../../../transaction/attempt.ts"
import { transact } from "../../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../../transaction/service.ts"
import { scanJobTypes } from "../jobs.ts"
import { isTooOld, AdaptivePageSize, readAdaptively } from "../scan.ts"
import { formatElement, formatAddress } from "../tupleSyntax.ts"
import { checkDefinitions, type CheckPage } from "./definitions.ts"
import { type CheckProgress, type Finding, Findings } from "./finding.ts"
import { checkJobCounters, checkJobs } from "./jobs.ts"
import { atNextOutbox, checkOutboxes, checkOutboxCounter } from "./outbox.ts"
import { checkServer } from "./server.ts"

/** What the library's keys begin with. */
const TOP_LEVEL_KINDS: ReadonlySet<unknown> = new Set(["p", "copy", "h", "d", "reconciler", "s", "j", "a"])

/** Layers that one transaction looks at. */
const PROCESSES_PER_PAGE = 100

/** Foreign keys that one transaction passes over. */
const MAX_TOP_LEVEL_READS = 100

type Step = (
  tx: Attempt,
  from: Uint8Array | undefined,
  limit: number
) => Effect.Effect<CheckPage, never, Transaction>

/** Rows of one transaction: some have long data. */
const PAGE_ROWS = 200

/**
 * So often something is looked at that must be seen as a whole, and is written to meanwhile: with the pauses between the
 * tries some seconds.
 */
const MAX_SNAPSHOT_ATTEMPTS = 40

/** A part of a check. What it looks at as a whole, and what is never at rest, is passed over. */
interface Phase {
  readonly step: Step
  readonly skip?: Step
  /** What of its progress it counts. */
  readonly progressField?: keyof CheckProgress
}

/** Keys in the library's subspace that the library does not write. */
const checkTopLevelKeys = Effect.fnUntraced(function*(tx: Attempt): Effect.fn.Return<CheckPage> {
  const prefix = libraryPrefix(tx.prefix)
  const { end } = Tuple.range([], prefix)
  const findings = new Findings("tenant", "")
  let cursor = prefix
  for (let checkedCount = 0; checkedCount < MAX_TOP_LEVEL_READS; checkedCount++) {
    const [row] = yield* tx.getRange(cursor, end, { limit: 1, snapshot: true })
    if (row === undefined) break
    const [kind] = Result.getOrElse(Tuple.unpackResult(row.key, prefix.length), (): Tuple.Tuple => [])
    // keys that end with bytes that are no element are of jobs
    const knownKind = kind === undefined ? matchKindByPrefix(row.key, prefix) : TOP_LEVEL_KINDS.has(kind) ? kind : undefined
    if (knownKind === undefined) {
      findings.add(
        "unknown",
        `a key that the library does not write: ${formatElement(new Uint8Array(row.key.subarray(prefix.length)))}`
      )
    }
    cursor = knownKind === undefined ? Bytes.keyAfter(row.key) : Ranges.endOf(Tuple.pack([knownKind], prefix))
  }
  return { findings: findings.all, checkedCount: 0, next: undefined }
})

const matchKindByPrefix = (key: Uint8Array, prefix: Uint8Array): Tuple.Element | undefined => {
  for (const kind of TOP_LEVEL_KINDS) {
    if (Ranges.inSubtree(key, Tuple.pack([kind as string], prefix))) return kind as string
  }
  return undefined
}

/** What processes keep for themselves stands beside their signs of life. */
const checkProcesses = Effect.fnUntraced(function*(
  tx: Attempt,
  from: Uint8Array | undefined
): Effect.fn.Return<CheckPage> {
  const prefix = processesPrefix(tx.prefix)
  const { begin, end } = Tuple.range([], prefix)
  const findings = new Findings("tenant", "")
  let cursor = from ?? begin
  for (let checkedCount = 0; checkedCount < PROCESSES_PER_PAGE; checkedCount++) {
    const [row] = yield* tx.getRange(cursor, end, { limit: 1, snapshot: true })
    if (row === undefined) return { findings: findings.all, checkedCount, next: undefined }
    const [processId] = Result.getOrElse(Tuple.unpackResult(row.key, prefix.length), (): Tuple.Tuple => [])
    if (processId instanceof Uint8Array) {
      if ((yield* tx.get(heartbeatKey(tx.prefix, processId), true)) === undefined) {
        findings.add("orphan", `rows of the process ${formatElement(processId)} without a sign of life`)
      }
      cursor = Ranges.endOf(Tuple.pack([processId], prefix))
    } else {
      findings.add("unknown", "a key among those of processes that none has")
      cursor = Bytes.keyAfter(row.key)
    }
  }
  return { findings: findings.all, checkedCount: PROCESSES_PER_PAGE, next: cursor }
})

const tooBusyFinding = (scope: Finding["scope"], subject: string): ReadonlyArray<Finding> => [
  { kind: "skipped", scope, subject, problem: "it is written to all the time: look again when it rests" }
]

/** Looks at the next server from a key on. */
const atNextServer = (inspect: (tx: Attempt, address: Address) => Effect.Effect<ReadonlyArray<Finding>>) =>
  Effect.fnUntraced(
    function*(tx: Attempt, from: Uint8Array | undefined): Effect.fn.Return<CheckPage> {
      const prefix = serversPrefix(tx.prefix)
      const { begin, end } = Tuple.range([], prefix)
      const found = yield* firstServer(tx, { begin: from ?? begin, end })
      if (found === undefined) return { findings: [], checkedCount: 0, next: undefined }
      const { address, key, next } = found
      if (address !== undefined) return { findings: yield* inspect(tx, address), checkedCount: 1, next }
      const findings = new Findings("tenant", "")
      findings.add(
        "unknown",
        `a key among those of servers that none has: ${formatElement(new Uint8Array(key.subarray(prefix.length)))}`
      )
      return { findings: findings.all, checkedCount: 0, next }
    }
  )

/** Looks at the counters of the next type from a key on. */
const atNextType = (inspect: (type: Tuple.Element) => Effect.Effect<ReadonlyArray<Finding>, never, Transaction>) =>
  Effect.fnUntraced(
    function*(tx: Attempt, from: Uint8Array | undefined): Effect.fn.Return<CheckPage, never, Transaction> {
      const { begin } = Tuple.range([], Tuple.pack(["j"], libraryPrefix(tx.prefix)))
      const { next, types } = yield* scanJobTypes(tx, from ?? begin, 1)
      const [type] = types
      return { findings: type === undefined ? [] : yield* inspect(type), checkedCount: 0, next }
    }
  )

/** The parts of a check in their order. */
const PHASES: ReadonlyArray<Phase> = [
  { step: checkTopLevelKeys },
  { step: checkProcesses },
  {
    step: atNextServer(checkServer),
    skip: atNextServer((_, { name, tuid }) => Effect.succeed(tooBusyFinding("server", formatAddress(name, tuid)))),
    progressField: "servers"
  },
  { step: checkDefinitions, progressField: "definitions" },
  { step: checkJobs, progressField: "jobs" },
  {
    step: atNextType(checkJobCounters),
    skip: atNextType((type) => Effect.succeed(tooBusyFinding("jobs", formatElement(type))))
  },
  { step: checkOutboxes, progressField: "definitions" },
  {
    step: atNextOutbox(checkOutboxCounter),
    skip: atNextOutbox((_, name) => Effect.succeed(tooBusyFinding("definition", name)))
  }
]

/** Runs a step of a part, with a page that is short enough. */
const runStep = (tenant: TenantRuntime, pageSize: AdaptivePageSize, { skip, step }: Phase, from: Uint8Array | undefined) => {
  const page = (rows: number, pageStep: Step) => Effect.flatMap(CurrentAttempt, (tx) => pageStep(tx, from, rows))
  if (skip === undefined) return readAdaptively(tenant, pageSize, (rows) => page(rows, step))
  return Effect.catchIf(
    transact(tenant, page(1, step), { maxAttempts: MAX_SNAPSHOT_ATTEMPTS }),
    isTooOld,
    () => transact(tenant, page(1, skip))
  )
}

/** Everything that does not belong, as it is found. */
export const check = (
  options: { readonly onProgress?: ((progress: CheckProgress) => void) | undefined } = {}
): Stream.Stream<Finding, BackendError, Tenant> =>
  Stream.unwrap(Effect.map(CurrentTenant, (tenant) => {
    const progress = { servers: 0, definitions: 0, jobs: 0 }
    const pageSize = new AdaptivePageSize(PAGE_ROWS)
    return Stream.paginate({ at: 0, from: undefined as Uint8Array | undefined }, ({ at, from }) => {
      const phase = PHASES[at]!
      return Effect.map(runStep(tenant, pageSize, phase, from), ({ findings, checkedCount, next }) => {
        if (phase.progressField !== undefined) progress[phase.progressField] += checkedCount
        options.onProgress?.({ ...progress })
        const isLast = next === undefined && at === PHASES.length - 1
        const nextState = next === undefined ? { at: at + 1, from: undefined } : { at, from: next }
        return [findings, isLast ? Option.none() : Option.some(nextState)] as const
      })
    })
  }))
