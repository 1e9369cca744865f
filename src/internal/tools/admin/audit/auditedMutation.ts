/**
 * Runs a mutation (an admin operation that changes the store) for the CLI or the dashboard, and records it in the audit
 * trail, the tenant's list of who has changed what. It also records denials: mutations that the dashboard's `authorize`
 * has refused.
 *
 * The record is written first. Otherwise `jobs.removeAll` could commit some of its batches, its process could crash,
 * and jobs would be gone without a trace of who removed them.
 *
 * Owner: the calling fiber.
 *
 * 1. The record is durable before the mutation begins. If it cannot be written, the mutation does not run.
 * 2. A mutation of one transaction commits together with its outcome. Any other outcome is written afterwards, so a crash
 *    leaves the record as `started`, with the count that a long mutation has stored last.
 * 3. A record has no private input, no result other than a count or a flag, and no message of an error.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import { constVoid, identity } from "effect/Function"
import * as Predicate from "effect/Predicate"
import { hash } from "node:crypto"
import * as os from "node:os"
import type { BackendError } from "../../../../BackendError.ts"
import type { Transaction } from "../../../../Transaction.ts"
import * as Tuple from "../../../../Tuple.ts"
import { RefusedByTarget } from "../../../base/diagnostics/invalidOption.ts"
import { OperationRefused } from "../../../base/diagnostics/operationRefused.ts"
import { tryOr } from "../../../base/diagnostics/safeInspection.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import { genericJobScope, validateElement } from "../../../jobs/definition/model.ts"
import { JobRows } from "../../../jobs/storage/row.ts"
import * as Trail from "../../../store/monitoring/auditRows.ts"
import { CurrentTenant, type Tenant } from "../../../store/tenant/service.ts"
import { isPausedIn } from "../../../store/tenant/workGate.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { awaitStoreDuringShutdown } from "../../../store/transaction/time/storeWaits.ts"
import * as WorkflowLayout from "../../../workflows/storage/layout.ts"
import { printElement } from "../display/tupleSyntax.ts"
import { InvalidOption, NameNotFound } from "../operation/errors.ts"
import * as Input from "../operation/input.ts"
import { isServerStored } from "../operation/nameLookup.ts"
import type { Failure, Mutation } from "../operation/operation.ts"
import { runTransaction } from "../operation/scan.ts"
import { readSubject, type Subject } from "./subject.ts"

/** Who requests a mutation, from where, and with which tool. */
export type Operator = Pick<Trail.AuditRecord, "tool" | "user" | "host">

const MAX_NAME_CHARS = 255
const MAX_FIELD_CHARS = 2_000

/** A new record deletes this many expired ones. That outpaces the growth, and limits what a wrong clock can delete. */
const DELETIONS_PER_RECORD = 8

/**
 * Only `DENIALS_PER_DAY` denials are recorded for each bucket into which users are hashed. That bounds the total, and
 * one user cannot use up everyone's quota.
 */
const DENIAL_BUCKETS = 32
const DENIALS_PER_DAY = 30
const DAY_MILLIS = 24 * 3_600_000

/** How often a running mutation stores its count, from which an operator who has lost its output learns the progress. */
const PROGRESS_INTERVAL = "5 seconds"

export const makeOperator = (tool: Operator["tool"], user: string | undefined, host: string | undefined): Operator => ({
  tool,
  ...user !== undefined && { user: sanitizeText(user, MAX_NAME_CHARS) },
  ...host !== undefined && { host: sanitizeText(host, MAX_NAME_CHARS) }
})

/** Returns the account that runs this process. In a container, it may have no name. */
export const localOperator = (tool: Operator["tool"]): Operator =>
  makeOperator(tool, tryOr(() => os.userInfo().username, `uid ${process.getuid?.()}`), os.hostname())

/** Formats the input for the record. It omits private fields: payloads, secrets and ids that are being erased. */
const formatInput = (mutation: Mutation, input: Readonly<Record<string, unknown>>): Trail.AuditRecord["input"] => {
  const texts: Record<string, string> = {}
  for (const [name, { isPrivate, syntax, toText = String }] of Object.entries(Input.fieldsOf(mutation))) {
    const value = input[name]
    const isOmitted = value === undefined || (syntax === "flag" && value === false)
    if (isPrivate || syntax === undefined || isOmitted) continue
    const isElement = syntax === "tuid" || syntax === "element"
    const text = isElement ? printElement(value as Tuple.Element) : value === null ? "null" : toText(value)
    texts[name] = sanitizeText(text, MAX_FIELD_CHARS)
  }
  return texts
}

const formatSubject = ({ action, definition, isRepeat, message, tuid }: Subject): Trail.AuditRecord["input"] => {
  const repeat = isRepeat && "sent again, handled once"
  const texts = Object.entries({ definition, tuid: tuid && printElement(tuid), message, action, repeat })
  return Object.fromEntries(texts.flatMap(([name, text]) => text ? [[name, sanitizeText(text, MAX_FIELD_CHARS)]] : []))
}

const makeRecord = Effect.fnUntraced(function*(
  tx: Attempt,
  mutation: Mutation,
  input: any,
  operator: Operator
): Effect.fn.Return<Trail.AuditRecord> {
  const subject = yield* readSubject(tx, mutation.name, input)
  const { definition, tuid }: Partial<Input.Server> = { ...input, ...subject }
  return {
    ...operator,
    operation: mutation.name,
    input: { ...formatInput(mutation, input), ...formatSubject(subject) },
    ...tuid !== undefined && { server: Tuple.pack([definition!, tuid]) },
    startedMillis: tx.timeMillis,
    outcome: "started"
  }
})

const append = (tx: Attempt, record: Trail.AuditRecord) =>
  Effect.tap(
    Trail.appendRecord(tx, record),
    () =>
      Effect.flatMap(
        isPausedIn(tx),
        (isPaused) => isPaused ? Effect.void : Trail.deleteExpiredRecords(tx, DELETIONS_PER_RECORD)
      )
  )

/**
 * Keeps only the input fields that were found valid before the error. After "server not found", for example, the
 * definition stays and the tuid goes. An unverified text can be a misplaced payload or password, or the id of a server
 * that has been purged.
 */
const withoutRejectedInput = (record: Trail.AuditRecord, error: Failure): Trail.AuditRecord => {
  if (error._tag === "JobNotFound") return Trail.keepInput(record, ["type"])
  if (error instanceof InvalidOption) {
    if (error instanceof RefusedByTarget || error.option === "payload") return record
    return Trail.keepInput(record, error.option === "tag" ? ["definition", "tuid"] : [])
  }
  // `servers.cast` is refused if the definition has no stored description (manifest). That happens before the server is
  // looked up, so only the definition is known to exist.
  if (error instanceof OperationRefused && record.operation === "servers.cast") {
    return Trail.keepInput(record, ["definition"])
  }
  if (!(error instanceof NameNotFound)) return record
  switch (error.kind) {
    case "definition":
    case "job type":
    case "workflow":
      return Trail.keepInput(record, [])
    case "server":
      return Trail.keepInput(record, ["definition"])
    case "step":
      return Trail.keepInput(record, ["workflow", "id"])
    default:
      return Trail.keepInput(record, ["definition", "tuid", "type", "workflow"])
  }
}

const withOutcome = (record: Trail.AuditRecord, mutation: Mutation, exit: Exit.Exit<unknown, Failure>) => {
  if (Exit.isSuccess(exit)) {
    const result = mutation.count?.(exit.value) ?? exit.value
    const isCountOrFlag = Predicate.isNumber(result) || Predicate.isBoolean(result)
    return { ...record, outcome: "succeeded", ...isCountOrFlag && { result } } as const
  }
  // A commit can succeed although its caller is interrupted, or loses the connection.
  if (record.outcome === "succeeded") return record
  if (Cause.hasInterruptsOnly(exit.cause)) return { ...record, outcome: "interrupted" } as const
  const error = exit.cause.reasons.find(Cause.isFailReason)?.error
  if (error === undefined) return { ...record, outcome: "failed", error: "Defect" } as const
  return { ...withoutRejectedInput(record, error), outcome: "failed", error: error._tag } as const
}

/**
 * Runs a mutation with a decoded input, and passes sentences about its progress to `show`. A dry run changes nothing, so
 * it has no record.
 */
export const runMutation = Effect.fnUntraced(function*(
  mutation: Mutation,
  input: any,
  operator: Operator,
  show: (progress: string) => void = constVoid
): Effect.fn.Return<unknown, Failure | BackendError, Tenant> {
  let progress: Pick<Trail.AuditRecord, "result"> | undefined
  const onProgress = (changed: number, examined?: number) => {
    progress = { result: changed }
    const text = String((mutation.reportProgress ?? mutation.report)(changed, input))
    show(examined === undefined ? text : `${text} Examined ${examined.toLocaleString("en")}.`)
  }
  const alone = Effect.suspend(() => mutation.run({ ...input, onProgress })) as Effect.Effect<unknown, Failure, Tenant>
  const inTransaction = Effect.suspend(() => mutation.run(input)) as Effect.Effect<unknown, Failure, Transaction>
  if (input.dryRun === true) return yield* mutation.ownsTransactions ? alone : runTransaction(() => inTransaction)

  const tenant = yield* CurrentTenant
  const number = yield* runTransaction((tx) =>
    Effect.flatMap(makeRecord(tx, mutation, input, operator), (record) => append(tx, record))
  )
  const update = (tx: Attempt, change: (record: Trail.AuditRecord) => Trail.AuditRecord) =>
    Trail.updateRecord(
      tx,
      number,
      (record) => change(record.outcome === "started" ? { ...record, ...progress } : record)
    )
  const writeOutcome = (tx: Attempt, exit: Exit.Exit<unknown, Failure>) =>
    update(tx, (record) => ({ ...withOutcome(record, mutation, exit), endedMillis: tx.timeMillis }))
  // A failure of the store also reaches the mutation, which reports it.
  const storeProgress = Effect.ignore(runTransaction((tx) => update(tx, identity))).pipe(
    Effect.delay(PROGRESS_INTERVAL),
    Effect.forever
  )
  // The operator must learn the mutation's own result, or they might repeat one that has succeeded.
  const commitOutcome = (exit: Exit.Exit<unknown, Failure>) =>
    runTransaction((tx) => writeOutcome(tx, exit)).pipe(
      Effect.catch((error) => logWarning(`failed to store the outcome of ${mutation.name} in the audit trail`, error)),
      Effect.provideService(CurrentTenant, tenant)
    )
  const run = mutation.ownsTransactions
    ? Effect.tap(Effect.raceFirst(alone, storeProgress), (output) => commitOutcome(Exit.succeed(output)))
    : runTransaction((tx) => Effect.tap(inTransaction, (output) => writeOutcome(tx, Exit.succeed(output))))
  // The store may be the cause of the failure, so the wait for it is limited.
  return yield* Effect.onError(
    run,
    (cause) => awaitStoreDuringShutdown(tenant.backend, commitOutcome(Exit.failCause(cause)))
  )
})

/** Counts a denial, and returns whether it is within the user's quota. */
const takeDenialQuota = Effect.fnUntraced(function*(tx: Attempt, { user = "" }: Operator) {
  const denials = Trail.AuditDenials.in(tx.prefix, [])
  const bucket = hash("sha256", user, "buffer")[0]! % DENIAL_BUCKETS
  const stored = yield* denials.get(tx, [bucket])
  const isCurrent = stored !== undefined && Math.abs(tx.timeMillis - stored.sinceMillis) < DAY_MILLIS
  const { count, sinceMillis } = isCurrent ? stored : { count: 0, sinceMillis: tx.timeMillis }
  if (count >= DENIALS_PER_DAY) return false
  denials.set(tx, [bucket], { count: count + 1, sinceMillis })
  return true
})

/** The fields with which the inputs of all mutations name a server, a job or an execution. */
interface NamedObject extends Partial<Input.Server> {
  readonly type?: Tuple.Element
  readonly workflow?: string
  readonly id?: Tuple.Element
}

/**
 * Returns whether an input names a server, a job or an execution that is not stored. These are snapshot reads, or each
 * message of a busy server would make the denial's transaction retry. A concurrent erasure of the id still causes a
 * retry, through `Trail.restartAppends`.
 */
const isMissing = Effect.fnUntraced(function*(tx: Attempt, { definition, id, tuid, type, workflow }: NamedObject) {
  if (tuid !== undefined) return !(yield* isServerStored(tx, { name: definition!, tuid }))
  if (id === undefined) return false
  if (type !== undefined) {
    if (validateElement(id) !== undefined) return true
    return !(yield* JobRows.of(genericJobScope(tx, type).keys).has(tx, [id], "snapshot"))
  }
  if (workflow === undefined) return false
  const stateKey = WorkflowLayout.keyOf(tx, { workflow, id: String(id) }, "state")
  return (yield* tx.get(stateKey, "snapshot")) === undefined
})

/** Records that a mutation was denied. Beyond the user's quota, it logs a warning instead. */
export const recordDenial = Effect.fnUntraced(function*(mutation: Mutation, input: NamedObject, operator: Operator) {
  const isRecorded = yield* runTransaction(Effect.fnUntraced(function*(tx) {
    const hasQuota = yield* takeDenialQuota(tx, operator)
    if (!hasQuota) return false
    const record = { ...yield* makeRecord(tx, mutation, input, operator), outcome: "denied" } as const
    // The id of a missing object may have been erased, and must not be stored again.
    const isUnknown = yield* isMissing(tx, input)
    yield* append(tx, isUnknown ? Trail.keepInput(record, ["definition", "type", "workflow"]) : record)
    return true
  }))
  if (isRecorded) return
  const user = JSON.stringify(operator.user)
  yield* logWarning(
    `${mutation.name} was denied to ${user}. The audit trail does not record this denial, because it has reached ` +
      "its daily limit of denials"
  )
})
