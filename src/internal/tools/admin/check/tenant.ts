/**
 * `Admin.tenants.check`, with which an operator finds damaged or inconsistent rows. It uses only snapshot reads and
 * writes nothing, so it causes no conflicts with the running application.
 *
 * A tenant is too large for one transaction, so the check runs in `PHASES` of many transactions. But rows that are
 * compared with each other must come from one snapshot, or a concurrent commit would look like damage. So each server,
 * each counter with the rows that it counts, and each row with its index entry is read in one transaction.
 */
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Stream from "effect/Stream"
import * as Struct from "effect/Struct"
import type { BackendError } from "../../../../BackendError.ts"
import type { Transaction } from "../../../../Transaction.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Cursor from "../../../base/encoding/cursor.ts"
import { BatchSize } from "../../../base/runtime/batchSize.ts"
import { guardProgress } from "../../../base/telemetry/defects.ts"
import { JobType } from "../../../jobs/definition/layout.ts"
import { DefinitionSpace, ServerSpace } from "../../../queue/spaces.ts"
import { Outboxes } from "../../../server/features/outbox/layout.ts"
import type * as Table from "../../../store/table/table.ts"
import type { Tenant } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { formatAddress, printElement } from "../display/tupleSyntax.ts"
import { isTooOld, readAdaptively, runTransaction } from "../operation/scan.ts"
import { checkActivity } from "./activity.ts"
import { checkServerCounter } from "./definitions.ts"
import type { CheckPage, CheckProgress, Finding } from "./finding.ts"
import { checkJobCounters } from "./jobs.ts"
import { checkOutboxCounter } from "./outbox.ts"
import { PAGE_BYTES } from "./rows.ts"
import { checkServer, checkServerPage } from "./server.ts"
import { checkTables } from "./tables.ts"
import { checkExecutionCounters } from "./workflows.ts"

/**
 * Checks the next piece of the tenant from the key `from` on. It is called again until its result has no `next` key.
 */
type Phase = (from: Uint8Array | undefined, pageSize: BatchSize) => Effect.Effect<CheckPage, BackendError, Tenant>

/** The size of a row is not known before it arrives, so pages grow only while they stay below `PAGE_BYTES`. */
const FIRST_PAGE_ROWS = 200
const MAX_PAGE_ROWS = 1_000

/**
 * Number of expired snapshots after which a step that needs a single one, such as the check of one server, is skipped.
 * Concurrent writes can make the snapshot expire. With backoff, the attempts take a few seconds.
 */
const MAX_EXPIRED_SNAPSHOTS = 40

/** Returns a phase that reads pages, and reduces the page size until a page fits in one transaction. */
const pageByPage = <Page extends CheckPage | undefined>(
  inspect: (tx: Attempt, from: Uint8Array | undefined, rows: number) => Effect.Effect<Page>
) =>
  Effect.fnUntraced(function*(from: Uint8Array | undefined, pageSize: BatchSize) {
    const page = yield* readAdaptively(pageSize, (rows) => withAttempt((tx) => inspect(tx, from, rows)))
    if ((page?.bytes ?? 0) > PAGE_BYTES) pageSize.shrink()
    return page
  })

const tooBusyFinding = (scope: Finding["scope"], subject: string): ReadonlyArray<Finding> => [
  { kind: "skipped", scope, subject, problem: "too many concurrent writes; run the check again later" }
]

/**
 * Returns a phase that checks each object of a key space, such as each job type, in a snapshot of its own. It reports
 * the object as skipped if that snapshot keeps expiring. Each object adds `checked` to the progress.
 */
const oneByOne =
  <K extends Array<Tuple.Element>>(
    space: Table.Space<any, readonly [], Readonly<K>>,
    inspect: (tx: Attempt, ...key: K) => Effect.Effect<ReadonlyArray<Finding>, never, Transaction>,
    scope: Finding["scope"],
    format: (...key: K) => string,
    checked: Partial<CheckProgress> = {}
  ): Phase =>
  (from) => {
    const inspectNextWith = (findProblems: typeof inspect) =>
      Effect.fnUntraced(function*(tx: Attempt): Effect.fn.Return<CheckPage, never, Transaction> {
        const prefix = Tuple.pack(space.elements([]), tx.prefix)
        const { cursor, items } = yield* space.children(tx, [], {
          limit: 1,
          cursor: from && Cursor.encode(from, prefix)
        })
        const key = items[0]?.key
        const next = cursor === undefined ? undefined : Cursor.decode(cursor, prefix)
        return key ? { findings: yield* findProblems(tx, ...key), checked, next } : { findings: [], next }
      })
    const skip = inspectNextWith((_, ...key) => Effect.succeed(tooBusyFinding(scope, format(...key))))
    // The option `maxAttempts` would also count the attempts that an outage has failed.
    const check = (tx: Attempt) =>
      (tx.history?.timeouts ?? 0) < MAX_EXPIRED_SNAPSHOTS ? inspectNextWith(inspect)(tx) : skip(tx)
    return Effect.catchIf(runTransaction(check), isTooOld, () => runTransaction(skip))
  }

const checkPageOfServers = pageByPage(checkServerPage)

const checkLargeServer = oneByOne(
  ServerSpace,
  (tx, name, tuid) => checkServer(tx, { name, tuid }),
  "server",
  formatAddress,
  { servers: 1 }
)

/** A page has no result if its first server does not fit in it. That server is then checked alone. */
const checkServers: Phase = (from, size) =>
  Effect.filterOrElse(checkPageOfServers(from, size), (page) => page !== undefined, () => checkLargeServer(from, size))

/** The phases of the check, in order. */
const PHASES: ReadonlyArray<Phase> = [
  pageByPage(checkTables),
  pageByPage(checkActivity),
  checkServers,
  oneByOne(JobType, checkJobCounters, "jobs", printElement),
  oneByOne(JobType, checkExecutionCounters, "jobs", printElement),
  oneByOne(DefinitionSpace, checkServerCounter, "definition", String),
  oneByOne(Outboxes, checkOutboxCounter, "definition", String)
]

/** Checks the tenant and emits each finding as it is found. */
export const check = (options: { readonly onProgress?: ((progress: CheckProgress) => void) | undefined } = {}) =>
  Stream.unwrap(Effect.map(guardProgress(options.onProgress), (onProgress) => {
    const progress = { rows: 0, servers: 0, definitions: 0, jobs: 0 }
    const pageSize = new BatchSize(MAX_PAGE_ROWS)
    pageSize.limit = FIRST_PAGE_ROWS
    return Stream.flatMap(
      Stream.fromArray(PHASES),
      (phase) =>
        Stream.paginate(
          undefined,
          (from: Uint8Array | undefined) =>
            Effect.map(phase(from, pageSize), ({ checked, findings, next }) => {
              for (const field of Struct.keys(progress)) {
                progress[field] += checked?.[field] ?? 0
              }
              onProgress({ ...progress })
              return [findings, Option.fromUndefinedOr(next)] as const
            })
        )
    )
  }))
