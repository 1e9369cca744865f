/** Runs `give-up` and `terminate`, and checks that each accepts exactly the executions that it is meant for. */
import { Clock, Effect, Result } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { isDeepStrictEqual } from "node:util"
import { listViolated, type Rules } from "./checkCalls.ts"
import { has, type Journal } from "./journal.ts"
import { FINALIZER, type Saga } from "./program.ts"
import type { Provider } from "./provider.ts"
import { workflowOf } from "./workflows.ts"

export type Unsettled = Effect.Success<ReturnType<typeof Admin.workflows.terminate>>

export interface Desk {
  readonly saga: Saga
  readonly provider: Provider
  readonly journal: Journal
  /** The problems to which the operator has already reacted without reading them. */
  readonly skimmed: Set<string>
  readonly violations: Array<string>
  readonly workers: { crashedAt: number; hasFault: boolean; faultEndsAt: number }
}

type Command = "giveUp" | "terminate"

export const detailOf = (execution: string) =>
  Admin.workflows.get(workflowOf(execution)._tag, execution, { limit: 1_000 })

type Detail = Effect.Success<ReturnType<typeof detailOf>>

export const namesIn = (text: string): Array<string> =>
  Array.from(
    text.matchAll(new RegExp(`(?:compensation of|that calls) "(?:undo )?(s\\d+|${FINALIZER})"`, "g")),
    (match) => match[1]!
  )

export const hasEnded = ({ status }: { readonly status: string }): boolean =>
  ["succeeded", "failed", "interrupted"].includes(status)

interface Outcome {
  readonly before: Detail
  readonly after: Detail
  readonly unsettled: Unsettled | undefined
  readonly refusal: string | undefined
}

/** One transaction reads the execution before and after the command, so no run can come between. */
const attempt = Effect.fnUntraced(function*(command: Command, execution: string) {
  const before = yield* detailOf(execution)
  const result = yield* Effect.result(Admin.workflows[command](before.workflow, execution))
  const after = yield* detailOf(execution)
  const [unsettled, refusal] = Result.isSuccess(result) ? [result.success] : [undefined, result.failure.message]
  return { before, after, unsettled, refusal } satisfies Outcome
})

/** The text of an error can repeat a name, and the remedy has none. */
const failedIn = ({ problem }: Detail) => new Set(namesIn(problem?.message ?? ""))

const rulesOfGiveUp = ({ after, before, refusal, unsettled }: Outcome): Rules => {
  const failed = failedIn(before)
  if (unsettled === undefined) {
    return {
      "is refused although a compensation has failed": failed.size > 0,
      "is refused without naming a command": !refusal!.includes("`workflows ")
    }
  }
  return {
    "is accepted although no compensation has failed": failed.size === 0,
    "gives up other compensations than the problem names": !isDeepStrictEqual(
      new Set(unsettled.givenUp.flatMap(namesIn)),
      failed
    ),
    "returns a request that the engine still undoes": unsettled.requests.some(({ name }) => !failed.has(name)),
    "has a request that is not returned by give-up": (after.unsettled?.requests ?? []).some(({ name }) =>
      failed.has(name) && !unsettled.requests.some((request) => request.name === name)
    ),
    "is not shown by get": unsettled.givenUp.some((name) => !after.unsettled?.givenUp.includes(name))
  }
}

const rulesOfTerminate = ({ before, refusal, unsettled }: Outcome, own: Journal): Rules => {
  const isRepeated = has(own, "terminate")
  const mayGiveUp = failedIn(before).size > 0
  const hasReason = has(own, "unsafe") || before.problem !== undefined
  if (unsettled === undefined) {
    return {
      "is refused when it is repeated": isRepeated,
      "is refused after an unsafe interrupt": has(own, "unsafe") && !hasEnded(before) && !mayGiveUp,
      "is refused without naming give-up": mayGiveUp && !refusal!.includes("`workflows give-up`"),
      "is refused without naming a command": !refusal!.includes("`workflows ")
    }
  }
  return {
    "is accepted where give-up applies": mayGiveUp,
    "is accepted without a problem or an unsafe interrupt": !isRepeated && (!hasReason || hasEnded(before)),
    "has not ended the execution": isRepeated && !hasEnded(before) && before.status !== "running",
    "returns other requests when it is repeated": isRepeated &&
      !isDeepStrictEqual(unsettled.requests, before.unsettled?.requests)
  }
}

const judge = ({ journal, violations }: Desk, command: Command, execution: string, outcome: Outcome): void => {
  const own = journal.filter((entry) => entry.execution === execution)
  const { after, unsettled } = outcome
  const isShown = (key: string) => after.unsettled?.requests.some((request) => request.key === key)
  violations.push(...listViolated(`${command} of ${execution}`, {
    ...command === "giveUp" ? rulesOfGiveUp(outcome) : rulesOfTerminate(outcome, own),
    "returns a request that get does not show": unsettled?.requests.some(({ key }) => !isShown(key)) === true,
    "says that settling can begin before the end": unsettled?.isReady === true && !hasEnded(after)
  }))
}

/** Runs both commands, and rolls them back. */
export const probeDecisions = Effect.fnUntraced(function*(desk: Desk, execution: string) {
  for (const command of ["giveUp", "terminate"] as const) {
    const rolledBack = Effect.flatMap(attempt(command, execution), (outcome) => Effect.fail({ outcome }))
    const error = yield* Effect.flip(Tenant.transact(rolledBack))
    if (!("outcome" in error)) return yield* Effect.die(error)
    judge(desk, command, execution, error.outcome)
  }
})

/** Runs a command, and notes what it leaves to the operator. A refusal is possible, because the execution may have gone on. */
export const decide = Effect.fnUntraced(function*(desk: Desk, command: Command, execution: string) {
  const outcome = yield* Tenant.transact(attempt(command, execution))
  judge(desk, command, execution, outcome)
  const { unsettled } = outcome
  if (unsettled === undefined) return
  const at = yield* Clock.currentTimeMillis
  if (command === "terminate") desk.journal.push({ kind: "terminate", execution, at })
  for (const name of unsettled.givenUp.flatMap(namesIn)) desk.journal.push({ kind: "givenUp", execution, name, at })
  for (const { name, ...keys } of unsettled.requests) desk.journal.push({ kind: "returned", execution, name, keys })
})
