/** Checks and encodes a value for a mailbox, and stores it: in the caller's transaction, or in one of its own. */
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Predicate from "effect/Predicate"
import type * as Schema from "effect/Schema"
import type { BackendError } from "../../../BackendError.ts"
import { type Tenant, transact } from "../../../Tenant.ts"
import { InvalidOption } from "../../base/diagnostics/invalidOption.ts"
import { findUnknownOption } from "../../base/options/unknownOptions.ts"
import { RESERVED } from "../../executions/reservedDeferreds.ts"
import { CurrentTenant } from "../../store/tenant/service.ts"
import { type Transaction, withAttempt } from "../../store/transaction/attempt/service.ts"
import { oneAtATime } from "../../store/transaction/operations/oneAtATime.ts"
import { type AnyMailbox, SendRefused, type SendResult } from "../definition/mailboxTypes.ts"
import { makeValue } from "../definition/payload.ts"
import { type Frame, withFrame } from "../run/runState.ts"
import { computeExecutionId } from "../storage/executionKeys.ts"
import * as Exits from "../storage/exits.ts"
import { type Address, formatAddress, type Path } from "../storage/layout.ts"
import { append, MAX_BYTES, MAX_VALUES, type SendOutcome } from "../storage/mailboxes.ts"
import { persist } from "../storage/persist.ts"
import { formatMailbox, requireMailbox, schemasOf, subjectOf } from "./definitions.ts"

export interface SendOptions {
  readonly workflow: unknown
  readonly key: unknown
  readonly value: unknown
}

/** A send that has passed all checks. */
export interface Prepared {
  readonly mailbox: string
  readonly address: Address
  readonly write: Effect.Effect<SendOutcome, never, Transaction>
}

const reject = (option: string, problem: string): Effect.Effect<never, InvalidOption> =>
  Effect.fail(new InvalidOption({ option, problem: `${problem}. Nothing was sent` }))

/** Fails for a mistake in the options or the value. One in the mailbox's own code, or a value over 4 MB, is a defect. */
export const prepareSend = Effect.fnUntraced(function*(
  mailbox: AnyMailbox,
  options: SendOptions
): Effect.fn.Return<Prepared, InvalidOption | Schema.SchemaError> {
  requireMailbox("send", mailbox)
  const unknown = findUnknownOption(options, ["workflow", "key", "value"])
  if (unknown !== undefined) return yield* reject(unknown.option, unknown.problem)
  const { key, value: input, workflow } = options ?? {}
  const name = Predicate.hasProperty(workflow, "_tag") ? workflow._tag : undefined
  if (typeof name !== "string") return yield* reject("workflow", "must be a workflow")
  if (typeof key !== "string") return yield* reject("key", "must be a string, as the workflow's idempotencyKey returns")
  const address = { workflow: name, id: computeExecutionId(name, key) }
  const subject = subjectOf(mailbox, address)
  const value = yield* makeValue(subject.name, mailbox.payloadSchema, input)
  const exit = yield* Effect.orDie(Exits.encodeExit(subject, schemasOf(mailbox), Exit.succeed(value)))
  const valueKey = mailbox.idempotencyKey(value)
  // All values without an id would otherwise share one key, and count as duplicates.
  if (typeof valueKey !== "string" || valueKey === "") {
    return yield* reject("idempotencyKey", `of ${formatMailbox(mailbox.name)} must return a string that is not empty`)
  }
  const write = oneAtATime(withAttempt((tx) => append(tx, address, mailbox.name, valueKey, exit)))
  return { mailbox: mailbox.name, address, write }
})

const REFUSALS: Record<SendRefused["reason"], string> = {
  ended: "its execution has ended",
  closed: "it is closed",
  full: `it can get only ${MAX_VALUES} values or ${MAX_BYTES / 1e6} MB`
}

const toResult = ({ address, mailbox }: Prepared, outcome: SendOutcome): Effect.Effect<SendResult, SendRefused> => {
  if (outcome !== "ended" && outcome !== "closed" && outcome !== "full") return Effect.succeed(outcome)
  const message = `${formatAddress(address)}: ${formatMailbox(mailbox)} has refused a value, because ` +
    `${REFUSALS[outcome]}. Nothing was stored. Send the value to another execution`
  return Effect.fail(new SendRefused({ reason: outcome, message }))
}

export const sendInTransaction = (send: Prepared): Effect.Effect<SendResult, SendRefused, Transaction> =>
  Effect.flatMap(send.write, (outcome) => toResult(send, outcome))

/**
 * Sends for a workflow's function, and records the outcome. A replay that sent again would get `"duplicate"`, and could take
 * another path. A failure of the store must not become the workflow's result, so it abandons the run.
 */
const sendRecorded = Effect.fnUntraced(function*({ run }: Frame, { address, mailbox, write }: Prepared) {
  const name = `signal/${RESERVED.mailboxValue.prefix}${mailbox}/${address.workflow}/${address.id}`
  const path: Path = ["value", `${name}#${run.loop.nextOrdinal(name)}`]
  const abandonRun = Effect.andThen(Effect.sync(() => run.drop()), Effect.interrupt)
  const sent = persist(yield* CurrentTenant, address, () => write, abandonRun)
  const task = run.tasks.perform(undefined, path, Effect.map(sent, (value) => Exits.toStoredExit(Exit.succeed(value))))
  const site = { fiber: yield* Effect.fiber, task: undefined }
  const stored = yield* run.watchers.aroundStep(site, { hasRun: () => run.history.get(path) !== undefined }, task)
  return yield* Exits.fromStoredExit(stored, Exits.decodeDefect) as Exit.Exit<SendOutcome>
})

export const sendAlone = (send: Prepared): Effect.Effect<SendResult, SendRefused | BackendError, Tenant> =>
  Effect.flatMap(
    withFrame((frame, fiber): Effect.Effect<SendOutcome, BackendError, Tenant> => {
      frame?.run.watchers.onStepBegin({ fiber, task: frame.task })
      return frame === undefined || frame.task !== undefined ? transact(send.write) : sendRecorded(frame, send)
    }),
    (outcome) => toResult(send, outcome)
  )
