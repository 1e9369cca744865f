/**
 * A provider of payments, with the weaknesses of real ones. It applies a request after a delay, even if its sender is
 * gone. It forgets a key after a day, and may refuse the repetition of a request that it has applied. Its lookup lags by
 * a minute, and still shows a request that was undone.
 */
import { Clock, Effect, Exit, Option, Schema } from "effect"
import { Jobs } from "effect-dgen"
import { type Call, HOUR, type Journal, MINUTE } from "./journal.ts"

export class Declined extends Schema.TaggedError<Declined>()("Declined", {}) {}

/**
 * These have no effect: `declined`, `unavailable`, which fails, and `broken`, which throws. All others take effect. A
 * `lost` call gets no answer, and a `garbled` one throws. A `slow` one outlasts a takeover by another process, a `late`
 * one the shorter of the timeouts, and a `stray` one also the wait of its compensation.
 */
export type Answer = "ok" | "declined" | "unavailable" | "broken" | "lost" | "garbled" | "slow" | "late" | "stray"

const DELAYS: Partial<Record<Answer, number>> = { slow: 1_600, late: 4_000, stray: 20 * MINUTE }
const USUAL_DELAY_MILLIS = 50
const KEY_LIFETIME_MILLIS = 24 * HOUR
const LOOKUP_LAG_MILLIS = MINUTE

export const MESSAGES = { unavailable: "status 503", broken: "the client is broken", garbled: "unexpected token" }

/** A request that has taken effect. Its index in the ledger is its receipt. */
export interface Line {
  readonly execution: string
  readonly name: string
  readonly key: string
  readonly answer: Answer
  readonly at: number
}

export type Request = Pick<Call, "execution" | "name" | "key" | "answer" | "process">

export const makeProvider = (journal: Journal) =>
  Effect.map(Effect.scope, (scope) => {
    const ledger: Array<Line> = []
    /** The compensations and finalizers that have taken effect, also by the hand of an operator. */
    const undos: Array<{ readonly execution: string; readonly name: string; readonly receipt?: number }> = []
    const keys = new Map<string, { readonly at: number; readonly result: number }>()
    /** The calls that have not arrived, each with its time of arrival and what happens then. */
    const underWay = new Map<Call, { readonly at: number; readonly arrive: () => void }>()

    /** `apply` receives the time of the arrival, because the clock can jump over it. */
    const receive = Effect.fnUntraced(function*(call: Call, apply: (at: number) => number) {
      const { answer, key } = call
      if (answer === "broken") throw new TypeError(MESSAGES.broken)
      if (answer === "unavailable") return yield* Effect.fail(new Error(MESSAGES.unavailable))
      const delay = DELAYS[answer] ?? USUAL_DELAY_MILLIS
      if (answer === "declined") return yield* Effect.delay(Effect.fail(new Declined()), delay)
      const at = call.at + delay
      const arrive = () => {
        if (!underWay.delete(call)) return
        if (call.kind === "find" || at - (keys.get(key)?.at ?? -Infinity) < KEY_LIFETIME_MILLIS) return
        keys.set(key, { at, result: apply(at) })
      }
      underWay.set(call, { at, arrive })
      yield* Effect.forkIn(Effect.delay(Effect.sync(arrive), delay), scope)
      yield* answer === "lost" ? Effect.never : Effect.sleep(delay + USUAL_DELAY_MILLIS)
      if (answer === "garbled") throw new SyntaxError(MESSAGES.garbled)
      return keys.get(key)?.result ?? -1
    })

    const serve = <A, E>(kind: Call["kind"], request: Request, answer: (call: Call) => Effect.Effect<A, E>) =>
      Effect.flatMap(Clock.currentTimeMillis, (at) => {
        const call: Call = { ...request, kind, at }
        journal.push(call)
        return Effect.onExit(answer(call), (exit) =>
          Effect.map(Clock.currentTimeMillis, (now) => {
            call.millis = now - at
            call.end = Exit.isSuccess(exit) ? "answered" : Exit.hasInterrupts(exit) ? "abandoned" : "failed"
          }))
      })

    const send = (request: Request) =>
      serve("send", request, (call) => receive(call, (at) => ledger.push({ ...request, at }) - 1))

    /** Returns the receipt of the request with this key, or -1 if a lookup at the time `now` does not show it. */
    const search = (key: string, now: number) => {
      // After a jump of the clock, a lookup can run before the fibers of the calls that have arrived meanwhile.
      for (const { arrive, at } of underWay.values()) if (at + LOOKUP_LAG_MILLIS <= now) arrive()
      return ledger.findIndex((line) => line.key === key && line.at + LOOKUP_LAG_MILLIS <= now)
    }

    const find = (request: Request) =>
      serve("find", request, (call) =>
        Effect.map(receive(call, () => -1), () => {
          const receipt = search(call.key, call.at)
          call.hasFound = receipt >= 0
          return call.hasFound ? Option.some(receipt) : Option.none()
        }))

    const undo = (request: Request, receipt?: number) =>
      serve(
        "undo",
        request,
        (call) => receive(call, () => undos.push({ ...request, ...receipt !== undefined && { receipt } }))
      )
        .pipe(Effect.mapError((cause) => cause instanceof Declined ? new Jobs.PermanentFailure({ cause }) : cause))

    const count = (lines: ReadonlyArray<Pick<Line, "execution" | "name">>) => (execution: string, name: string) =>
      lines.filter((line) => line.execution === execution && line.name === name).length

    return { ledger, undos, underWay, send, search, find, undo, countApplied: count(ledger), countUndone: count(undos) }
  })

export type Provider = Effect.Success<ReturnType<typeof makeProvider>>
