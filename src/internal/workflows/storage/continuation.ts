/**
 * Sends a workflow execution's _continuation_: the one-way message that tells a server (a durable actor) how it has
 * ended. The recipient is stored with the execution's state, because a suspended execution may have no job. Each end is
 * sent once, because the transaction that sends it also ends the job's lease, if there is one.
 */
import * as Effect from "effect/Effect"
import * as Redacted from "effect/Redacted"
import * as Schema from "effect/Schema"
import * as SchemaTransformation from "effect/SchemaTransformation"
import type * as Workflow from "effect/workflow/Workflow"
import { formatThrownMessage } from "../../base/diagnostics/formatError.ts"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"
import { deriveIdentity } from "../../base/encoding/identity.ts"
import { hasSecret } from "../../base/redaction/deriveMask.ts"
import { decodeTraceContext } from "../../base/telemetry/traceContext.ts"
import { type ContinuationSource, decodeTarget, encodeTarget } from "../../jobs/definition/continuation.ts"
import { pushContinuation } from "../../jobs/storage/continuations.ts"
import { truncateError } from "../../jobs/storage/row.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { invalidOption } from "../definition/limitsAndOptions.ts"
import type { ExecutionEnd } from "../definition/publicTypes.ts"
import { computeExecutionId } from "./executionKeys.ts"
import { decodeDefect, type StoredExit } from "./exits.ts"
import type { Address, State } from "./layout.ts"

type Outcome = ExecutionEnd<unknown, unknown>["outcome"]

/** A string that tools hide. An execution that started before its payload was redacted still sends its key. */
const SecretKey = Schema.RedactedFromValue(Schema.String).pipe(
  Schema.decodeTo(Schema.String, SchemaTransformation.transform({ decode: Redacted.value, encode: Redacted.make }))
)

export const executionEndSchema = <A, E>(
  success: Schema.Codec<A, unknown>,
  error: Schema.Codec<E, unknown>,
  payload: Schema.Top = Schema.Void
) =>
  Schema.Struct({
    id: Schema.String,
    key: Schema.optionalKey(hasSecret(payload) ? SecretKey : Schema.String),
    outcome: Schema.Union([
      Schema.TaggedStruct("Succeeded", { value: success }),
      Schema.TaggedStruct("Failed", { error }),
      Schema.TaggedStruct("Died", { message: Schema.String }),
      Schema.TaggedStruct("Interrupted", {}),
      Schema.TaggedStruct("Removed", {})
    ])
  })

const died = (message: string): Outcome => ({ _tag: "Died", message: truncateError(message) })

/** The outcomes against which a recipient can be checked before the execution has a result. */
const OUTCOMES_WITHOUT_VALUE: ReadonlyArray<Outcome> = [{ _tag: "Interrupted" }, { _tag: "Removed" }, died("")]

/** Returns the stored form of the recipient. One that does not accept the end of an execution is a defect. */
export const resolveRecipient = Effect.fnUntraced(
  function*(tx: Attempt, workflow: Workflow.Any, id: string, source: ContinuationSource) {
    const target = yield* source.resolve(tx)
    for (const outcome of OUTCOMES_WITHOUT_VALUE) {
      const reason = source.validate({ id, outcome })
      if (reason === undefined) continue
      const problem = `requires that the message "${target.tag}" of ${target.name} is DgenWorkflow.Ended: ${reason}`
      return yield* Effect.die(invalidOption(workflow, { option: "onEnd", problem }))
    }
    return encodeTarget(target)
  }
)

const toOutcome = (exit: StoredExit): Outcome => {
  if (exit._tag === "Success") return { _tag: "Succeeded", value: exit.value }
  const defects = exit.cause.filter((reason) => reason._tag === "Die")
  const messages = defects.map(({ defect }) => formatThrownMessage(tryOr(() => decodeDefect(defect), defect)))
  if (messages.length > 0) return died(messages.join("; "))
  const failure = exit.cause.find((reason) => reason._tag === "Fail")
  return failure === undefined ? { _tag: "Interrupted" } : { _tag: "Failed", error: failure.error }
}

/** Sends the continuation of an execution that ends, if it has one. */
export const sendEnd = (
  tx: Attempt,
  { id, workflow }: Address,
  { ends = 0, key, onEnd, salt = "", trace }: Pick<State, "ends" | "key" | "onEnd" | "salt" | "trace">,
  end: StoredExit | "removed"
): void => {
  const target = decodeTarget(onEnd)
  if (target === undefined) return
  pushContinuation(tx, target, {
    // A retried execution ends again, so its ends are numbered. A removal happens only once, and must work even if the
    // count is lost with a damaged state row.
    identity: deriveIdentity(salt, "end", end === "removed" ? end : ends),
    // A key that is stored only in part does not lead to the id, and would match nothing in the server's state.
    subject: key !== undefined && computeExecutionId(workflow, key) === id ? { id, key } : { id },
    trace: decodeTraceContext(trace),
    outcome: end === "removed" ? { _tag: "Removed" } : toOutcome(end),
    ifUnstorable: (problem) => died(`the execution finished, but its result cannot be sent: ${problem}`)
  })
}
