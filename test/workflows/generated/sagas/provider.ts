/** A provider of stock and payments. It applies a request after a delay, even if its sender is gone, and each key once. */
import { Effect } from "effect"

/** The time after which an activity gives a request up. */
export const TIMEOUT_MILLIS = 2_000

/**
 * A `lost` request takes effect without an answer, and an `unavailable` one has no effect. A `slow` one outlasts a
 * takeover by another process, and a `late` one also its own timeout.
 */
export type Answer = "ok" | "declined" | "lost" | "unavailable" | "slow" | "late"

export type Failure = "declined" | "no answer"

const DELAYS: Partial<Record<Answer, number>> = { slow: 0.8 * TIMEOUT_MILLIS, late: 2 * TIMEOUT_MILLIS }
const USUAL_DELAY_MILLIS = 50

/** Time after which every request that was sent has arrived. */
export const ARRIVAL_MILLIS = 2 * TIMEOUT_MILLIS + USUAL_DELAY_MILLIS

/** A request that has taken effect. Its index in the ledger is its receipt. */
export interface Line {
  readonly execution: string
  readonly name: string
  readonly key: string
  undone: number
  readonly answer: Answer
  /** Whether it has arrived after a compensation had looked for it. */
  readonly wasMissed: boolean
  /** Whether an operator's retry has discarded its step, and the execution has not mentioned its key since. */
  isDiscarded: boolean
}

/** `nextAnswer` receives the names of an execution and of its request. */
export const makeProvider = (nextAnswer: (execution: string, name: string) => Answer) =>
  Effect.map(Effect.scope, (scope) => {
    const ledger: Array<Line> = []
    /** The executions that have sent any request, and those that have asked to undo one that was never applied. */
    const [senders, strayUndos] = [new Set<string>(), new Set<string>()]
    const [results, searched] = [new Map<string, number | "declined">(), new Set<string>()]

    const latestKeys = new Map<string, string>()

    const mention = (key: string) => {
      for (const line of ledger) if (line.key === key) line.isDiscarded = false
    }

    const send = Effect.fnUntraced(
      function*(answer: Answer, key: string, apply: () => number): Effect.fn.Return<number, Failure> {
        if (answer === "unavailable") return yield* Effect.fail("no answer" as const)
        const delay = DELAYS[answer] ?? USUAL_DELAY_MILLIS
        const arrive = () => results.set(key, results.get(key) ?? (answer === "declined" ? answer : apply()))
        yield* Effect.forkIn(Effect.delay(Effect.sync(arrive), delay), scope)
        yield* answer === "lost" ? Effect.never : Effect.sleep(delay + USUAL_DELAY_MILLIS)
        const result = results.get(key)!
        return result === "declined" ? yield* Effect.fail(result) : result
      }
    )

    const request = (execution: string, name: string, key: string) => {
      const answer = nextAnswer(execution, name)
      senders.add(execution)
      latestKeys.set(`${execution} ${name}`, key)
      mention(key)
      return send(answer, key, () => {
        return ledger.push({
          execution,
          name,
          key,
          answer,
          undone: 0,
          wasMissed: searched.has(key),
          isDiscarded: false
        }) - 1
      })
    }

    /** Returns the receipt of a request, even if the request has been undone. */
    const find = (key: string): number | undefined => {
      searched.add(key)
      mention(key)
      const result = results.get(key)
      return result === "declined" ? undefined : result
    }

    const undo = (execution: string, name: string, receipt: number, key: string) =>
      send(nextAnswer(execution, name), key, () => {
        if (ledger[receipt]?.execution === execution) ledger[receipt].undone++
        else strayUndos.add(execution)
        return receipt
      })

    /** Only the latest key of a name counts, because a retry can have changed it. */
    const isInEffect = (execution: string, name: string): boolean =>
      ledger.some(({ key, undone }) => key === latestKeys.get(`${execution} ${name}`) && undone === 0)

    return { ledger, isInEffect, senders, strayUndos, request, find, undo }
  })

export type Provider = Effect.Success<ReturnType<typeof makeProvider>>
