/**
 * Lists the processes of a tenant, with what they run and the locks and leases that they hold. An operator can thus
 * find the machine on which a handler hangs. The process registry has no locks or leases, so bounded scans of the
 * servers and the running jobs find them, and their tokens identify the owners.
 *
 * A process holds a server's *lock* while a handler works outside a transaction, and a *lease* on each job or
 * projection that it runs.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import * as Order from "effect/Order"
import * as Result from "effect/Result"
import type { BackendError } from "../../../../BackendError.ts"
import * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import type { Page } from "../../../base/encoding/page.ts"
import type { UnstableShape } from "../../../base/platform/unstableShape.ts"
import { genericModel, toDateTime } from "../../../jobs/definition/model.ts"
import * as Listing from "../../../jobs/operations/list.ts"
import { Projections } from "../../../server/features/events/projectionRows.ts"
import type { Tenant } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { formatAge } from "../display/format.ts"
import { formatLiveness } from "../display/status.ts"
import { type ElementRow, parseElementArgument, printElement, toElementRow, type Tuid } from "../display/tupleSyntax.ts"
import { type JobRow, toJobServers } from "../jobs/rows.ts"
import type { InvalidOption } from "../operation/errors.ts"
import * as Pagination from "../operation/listOptions.ts"
import { readManifest } from "../operation/nameLookup.ts"
import * as Operation from "../operation/operation.ts"
import { adaptively, collect, ROWS_AT_A_TIME, runTransaction, transactionsAtATime } from "../operation/scan.ts"
import { serverPageReader } from "../servers/list.ts"
import { workflowOf } from "../shared/jobTypeNames.ts"
import {
  type ProcessRef,
  readRegistry,
  readRegistryFrom,
  type RegisteredProcess,
  Registry
} from "../shared/liveness.ts"
import { readExecutionRows } from "../workflows/list.ts"

/**
 * A process, as returned by `Admin.processes.list`.
 *
 * @stability unstable
 */
export interface ProcessRow extends ProcessRef {
  /** The version of effect-dgen that it runs. It is `"0.1"` for release 0.1 and earlier builds, which store no version. */
  readonly version: string
  /** The versions of the tenant's live processes, including those on other pages, in ascending order. */
  readonly liveVersions: ReadonlyArray<string>
  /** When the process began to run its first server, worker or projection. */
  readonly startedAt: DateTime.Utc
  /** When it last sent a heartbeat, by its own clock. It sends one per minute. */
  readonly heartbeatAt: DateTime.Utc
  /** The definitions that it hosts. */
  readonly hosts: ReadonlyArray<string>
  /** The definitions of which it has started servers. A definition stays listed for up to a minute after they stop. */
  readonly started: ReadonlyArray<string>
  /** The job types that it has workers for, including those of durable actions. */
  readonly jobTypes: ReadonlyArray<ElementRow>
  readonly workflows: ReadonlyArray<string>
  /** `isActive` is whether the process is alive and has the projection's lease. */
  readonly projections: ReadonlyArray<
    { readonly definition: string; readonly name: string; readonly isActive: boolean }
  >
  /** The servers whose lock it holds, and the tag of the message that acquired each. */
  readonly locks: ReadonlyArray<
    { readonly definition: string; readonly tuid: Tuid; readonly tag: string; readonly acquiredAt: DateTime.Utc }
  >
  /** The running jobs whose lease it holds. That of an execution has its idempotency key, unless its payload has redacted fields. */
  readonly leases: ReadonlyArray<
    Pick<JobRow, "type" | "id" | "action" | "onEnd"> & { readonly idempotencyKey?: string }
  >
  /** Whether `locks` or `leases` may be incomplete, because the bounded search for them ended early. */
  readonly isTruncated: boolean
}

/** The type of `Admin.processes`. */
export interface ProcessAdmin {
  /**
   * Returns a page of processes, those of the oldest version first, and then by id. `limit` is from 1 to 1,000 and defaults to 100. Runs its own
   * transactions.
   *
   * A process that only sends messages or adds jobs is listed only while it rejects calls. One that is not alive stays
   * listed for an hour, after which a live process removes it.
   */
  readonly list: (
    options?: Pagination.ListOptions
  ) => Effect.Effect<Page<UnstableShape<ProcessRow>>, InvalidOption | BackendError, Tenant>
}

/** Bounds of the search for the locks of one definition. */
const LOCK_SEARCH = { scanLimit: 5_000, timeLimitMillis: 3_000 }

/** Bounds of the search for the leases of one job type. */
const LEASE_SEARCH = { ...LOCK_SEARCH, limit: Listing.PAGE_LIMIT }

/**
 * A role is a tuple that says what a process runs: `["host", definition]`, `["started", definition]`,
 * `["worker", job type]` or `["projection", definition, name]`. Returns the roles of one kind, without that kind.
 */
const rolesOf = ({ roles }: RegisteredProcess, kind: string): ReadonlyArray<Tuple.Tuple> =>
  [...roles.values()].flatMap(([first, ...rest]) => first === kind && rest.length > 0 ? [rest] : [])

const namesOf = (process: RegisteredProcess, kind: string) => rolesOf(process, kind).map(([name]) => String(name))

const workerTypesOf = (process: RegisteredProcess) => rolesOf(process, "worker").map(([type]) => type!)

const versionOf = ({ entry }: RegisteredProcess): string => sanitizeText(entry.version ?? "0.1", 64)

const compareVersions = (a: string, b: string): number => a.localeCompare(b, "en", { numeric: true })

/** The place of a process in the list. Old versions come first, because they are what a deploy has left behind. */
type SortKey = readonly [version: string, id: string]

const sortKeyOf = (process: RegisteredProcess): SortKey => [versionOf(process), process.ref.id]

const compareProcesses = (a: SortKey, b: SortKey): number => compareVersions(a[0], b[0]) || Order.String(a[1], b[1])

/** A cursor is the packed sort key of the next process. */
const decodeCursor = (cursor: string | undefined): Effect.Effect<SortKey | undefined, InvalidOption> => {
  if (cursor === undefined || cursor === "") return Effect.undefined
  const [version, id] = Result.getOrElse(Tuple.unpackResult(Bytes.fromHex(cursor)), () => [])
  return typeof version === "string" && typeof id === "string"
    ? Effect.succeed([version, id])
    : Pagination.invalidCursor(cursor)
}

/** The registry is stored by id, so any part of it can have the oldest version. Its size follows the number of processes. */
const readWholeRegistry = Effect.gen(function*() {
  const parts = [yield* runTransaction(readRegistry)]
  for (let from = parts[0]!.next; from !== undefined; from = parts.at(-1)!.next) {
    const begin = from
    parts.push(yield* runTransaction((tx) => readRegistryFrom(tx, begin)))
  }
  return new Registry(parts.flatMap(({ processes }) => processes), undefined)
})

const liveVersionsOf = (processes: ReadonlyArray<RegisteredProcess>): ReadonlyArray<string> =>
  [...new Set(processes.filter(({ ref }) => ref.isAlive).map(versionOf))]
    .sort(compareVersions)

const readLocks = Effect.fnUntraced(function*(server: string) {
  const manifest = yield* runTransaction((tx) => readManifest(tx, server))
  if (manifest?.messages.some(({ locks }) => locks) !== true) return { held: [], isTruncated: false }
  // With an age of zero, every lock makes its server stuck.
  const source = adaptively(200, serverPageReader({ definition: server, stuck: true, olderThan: 0 }))
  const { cursor, items } = yield* collect(source, LOCK_SEARCH)
  const held = items.flatMap(({ lock, tuid }) =>
    lock === undefined
      ? []
      : [{ owner: lock.process?.id, item: { definition: server, tuid, tag: lock.tag, acquiredAt: lock.acquiredAt } }]
  )
  return { held, isTruncated: cursor !== undefined }
})

/** Returns the idempotency keys of the executions that these jobs run, by id. */
const readExecutionKeys = (type: Tuple.Element, jobs: ReadonlyArray<{ readonly id: Tuple.Element }>) =>
  withAttempt((tx) => {
    const workflow = workflowOf(type)
    const addresses = workflow === undefined ? [] : jobs.map(({ id }) => ({ workflow, id: String(id) }))
    return Effect.map(
      readExecutionRows(tx, addresses),
      (rows) => new Map(rows.map((row) => [row.id, row.idempotencyKey]))
    )
  })

const readLeases = Effect.fnUntraced(function*(registry: Registry, type: Tuple.Element) {
  const readPage = Effect.fnUntraced(function*(limit: number, cursor: string | undefined) {
    const page = yield* Effect.orDie(Listing.readPage(genericModel(type), { state: "running", limit, cursor }))
    const keys = yield* readExecutionKeys(type, page.rows)
    const items = page.rows.map(({ id, row }) => {
      const idempotencyKey = keys.get(String(id))
      return {
        owner: registry.findOwner(Bytes.toHex(row.token!), Infinity, ["worker", type])?.id,
        item: {
          type: toElementRow(type),
          id: toElementRow(id),
          ...toJobServers(type, row),
          ...idempotencyKey && { idempotencyKey }
        }
      }
    })
    return { cursor: page.cursor, items }
  })
  const source = adaptively(Listing.PAGE_LIMIT, readPage)
  const { cursor, items } = yield* collect(source, LEASE_SEARCH)
  return { held: items, isTruncated: cursor !== undefined }
})

const readProjections = (tx: Attempt, registry: Registry, process: RegisteredProcess) =>
  Effect.forEach(rolesOf(process, "projection"), (role) => {
    const definition = String(role[0])
    const name = String(role[1])
    return Effect.map(Projections.in(tx.prefix, [definition]).get(tx, [name], "snapshot"), (row) => {
      const lease = row?.lease
      const owner = lease && registry.findOwner(lease.owner, Infinity, ["projection", definition, name])
      return {
        definition: sanitizeText(definition),
        name: sanitizeText(name),
        isActive: owner?.id === process.ref.id && owner.isAlive
      }
    })
  }, { concurrency: 16 })

interface Holdings<A> {
  readonly held: ReadonlyArray<{ readonly owner: string | undefined; readonly item: A }>
  readonly isTruncated: boolean
}

const heldBy = <A>(holdings: ReadonlyArray<Holdings<A>>, { id }: ProcessRef): ReadonlyArray<A> =>
  holdings.flatMap(({ held }) => held.flatMap(({ item, owner }) => owner === id ? [item] : []))

const list = Effect.fnUntraced(function*(
  { limit, ...options }: Pagination.ListOptions & { readonly limit: number }
) {
  const start = yield* decodeCursor(options.cursor)
  const registry = yield* readWholeRegistry
  const remaining = registry.processes
    .filter((process) => start === undefined || compareProcesses(sortKeyOf(process), start) >= 0)
    .sort((a, b) => compareProcesses(sortKeyOf(a), sortKeyOf(b)))
  const page = remaining.slice(0, limit)
  const liveVersions = liveVersionsOf(registry.processes)
  const definitions = new Set(page.flatMap((process) => [...namesOf(process, "host"), ...namesOf(process, "started")]))
  const types = new Map(page.flatMap(workerTypesOf).map((type) => [printElement(type), type])).values()
  const concurrency = yield* transactionsAtATime
  const locks = yield* Effect.forEach(definitions, (name) => readLocks(name), { concurrency })
  const leases = yield* Effect.forEach(types, (type) => readLeases(registry, type), { concurrency })
  const projections = yield* runTransaction((tx) =>
    Effect.forEach(page, (process) => readProjections(tx, registry, process), { concurrency: ROWS_AT_A_TIME })
  )
  const items = page.map((process, index): ProcessRow => {
    const workers = workerTypesOf(process)
    return {
      ...process.ref,
      version: versionOf(process),
      liveVersions,
      startedAt: toDateTime(process.entry.startedMillis),
      heartbeatAt: toDateTime(process.entry.renewedMillis),
      hosts: namesOf(process, "host"),
      started: namesOf(process, "started"),
      jobTypes: workers.filter((type) => workflowOf(type) === undefined).map(toElementRow),
      workflows: workers.flatMap((type) => workflowOf(type) ?? []),
      projections: projections[index]!,
      locks: heldBy(locks, process.ref),
      leases: heldBy(leases, process.ref),
      isTruncated: [...locks, ...leases].some(({ isTruncated }) => isTruncated)
    }
  })
  const next = remaining[limit]
  return { items, cursor: next && Bytes.toHex(Tuple.pack(sortKeyOf(next))) }
})

/** Formats one line for each job type or workflow. */
const formatLeases = (leases: ProcessRow["leases"]): string => {
  const byTitle = Map.groupBy(leases, ({ type }) => {
    const workflow = workflowOf(parseElementArgument(type.text))
    return workflow === undefined ? type.text : `workflow ${workflow}`
  })
  const lines = Array.from(
    byTitle,
    ([title, jobs]) =>
      `${title}: ${
        jobs.map(({ id, idempotencyKey }) => idempotencyKey ? printElement(idempotencyKey) : id.text).join(", ")
      }`
  )
  return lines.join("\n")
}

export const processOperations = {
  list: Operation.list("processes.list", {
    description: "List the processes, with what they run and the locks and leases that they hold",
    limit: { default: 100, max: 1_000 },
    ownsTransactions: true,
    run: list,
    columns: (row, now) => ({
      process:
        `${row.name}  ${row.isAlive && !row.isLate ? "alive" : formatLiveness(row).toUpperCase()}, started ${
          formatAge(row.startedAt, now)
        } ago, ` +
        `last heartbeat ${formatAge(row.heartbeatAt, now)} ago, effect-dgen ${row.version}`,
      hosts: row.hosts.join(", "),
      started: row.started.join(", "),
      jobs: row.jobTypes.map(({ text }) => text).join(", "),
      workflows: row.workflows.join(", "),
      projections: row.projections
        .map(({ definition, isActive, name }) =>
          `${name} of ${definition}${row.isAlive ? ` (${isActive ? "active" : "standby"})` : ""}`
        )
        .join(", "),
      locks: row.locks
        .map((lock) => `${lock.definition} ${lock.tuid.text}: ${lock.tag}, for ${formatAge(lock.acquiredAt, now)}`)
        .join("\n"),
      leases: formatLeases(row.leases)
    })
  })
}
