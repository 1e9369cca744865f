/**
 * Checks of histories: what was sent and answered, against what a server wrote down that it applied. Each gives the
 * problems that it found, in words; none, when all holds.
 *
 * They need a server that keeps what it applied: let the handlers add the message's number to the state, and read the
 * state at the end of the test.
 *
 * @since 0.1.0
 */
import { toCanonicalString } from "../internal/encoding/canonical.ts"

/**
 * What senders know of their messages: those that they were told are sent (in each sender's order), and those that they
 * were told were refused.
 *
 * @since 0.1.0
 * @category models
 */
export interface Sent {
  readonly acknowledged: ReadonlyMap<string, ReadonlyArray<string>>
  readonly rejected?: Iterable<string> | undefined
}

/**
 * Each message that its sender knows to be sent was applied once, no message was applied twice, none that was refused was
 * applied, and the messages of one sender were applied in the order in which it sent them.
 *
 * **Example** (A message that was lost)
 *
 * ```ts import.meta.vitest
 * import { Check } from "effect-dgen/testing"
 *
 * Check.exactlyOnce({ acknowledged: new Map([["ada", ["1", "2"]]]) }, ["1"])
 * // => ["2 was acknowledged, and is lost"]
 * ```
 *
 * @since 0.1.0
 * @category checks
 */
export const exactlyOnce = (sent: Sent, applied: ReadonlyArray<string>): ReadonlyArray<string> => {
  const problems: Array<string> = []
  const positions = new Map<string, number>()
  applied.forEach((message, position) => {
    if (positions.has(message)) problems.push(`${message} was applied twice, at ${positions.get(message)} and ${position}`)
    else positions.set(message, position)
  })
  for (const [sender, messages] of sent.acknowledged) {
    let last = -1
    for (const message of messages) {
      const position = positions.get(message)
      if (position === undefined) problems.push(`${message} was acknowledged, and is lost`)
      else if (position < last) problems.push(`${message} of ${sender} was applied before a message that was sent earlier`)
      else last = position
    }
  }
  for (const message of sent.rejected ?? []) {
    if (positions.has(message)) problems.push(`${message} was refused, and was applied`)
  }
  return problems
}

/**
 * Actions ran for messages that were applied, and for none of them twice; with `all`, for each of them. Actions of a
 * process that died between its commit and them do not run, so `all` asks for tests where nobody dies.
 *
 * @since 0.1.0
 * @category checks
 */
export const actions = (
  ran: ReadonlyArray<string>,
  applied: Iterable<string>,
  options: { readonly all: boolean }
): ReadonlyArray<string> => {
  const problems: Array<string> = []
  const appliedMessages = new Set(applied)
  const seen = new Set<string>()
  for (const message of ran) {
    if (seen.has(message)) problems.push(`the action of ${message} ran twice`)
    if (!appliedMessages.has(message)) problems.push(`the action of ${message} ran, which was not applied`)
    seen.add(message)
  }
  if (options.all) {
    for (const message of appliedMessages) if (!seen.has(message)) problems.push(`the action of ${message} did not run`)
  }
  return problems
}

/**
 * What became of messages with keys: `answers` are those that callers got, by key; `effects` are the keys that took effect,
 * once for each time that they did.
 *
 * @since 0.1.0
 * @category models
 */
export interface IdempotencyHistory {
  readonly replies: ReadonlyMap<string, Iterable<string>>
  readonly effects: Iterable<string>
}

/**
 * Each key took effect at most once, each that was answered did, and all callers of a key got the same answer. It holds
 * within a definition's `idempotencyRetention`.
 *
 * **Example** (A key that was paid twice)
 *
 * ```ts import.meta.vitest
 * import { Check } from "effect-dgen/testing"
 *
 * Check.idempotency({ replies: new Map([["order-17", ["receipt 1", "receipt 2"]]]), effects: ["order-17", "order-17"] })
 * // => ["order-17 took effect twice", "order-17 was answered receipt 1, and receipt 2"]
 * ```
 *
 * @since 0.1.0
 * @category checks
 */
export const idempotency = ({ replies, effects }: IdempotencyHistory): ReadonlyArray<string> => {
  const problems: Array<string> = []
  const seen = new Set<string>()
  for (const key of effects) {
    if (seen.has(key)) problems.push(`${key} took effect twice`)
    seen.add(key)
  }
  for (const [key, keyReplies] of replies) {
    const [first, ...others] = new Set(keyReplies)
    if (first !== undefined && !seen.has(key)) problems.push(`${key} was answered, and took no effect`)
    for (const other of others) problems.push(`${key} was answered ${first}, and ${other}`)
  }
  return problems
}

/**
 * A run of a durable action: the server that asked for it, and its number among those that this server asked for.
 *
 * @since 0.1.0
 * @category models
 */
export interface DurableRun {
  readonly server: string
  readonly number: number
  readonly id: string
}

/**
 * The durable actions of each server ran, each at least once and always with one id, and the first runs of them came in
 * their order. `asked` says how many each server asked for; their numbers begin at 1.
 *
 * **Example** (An action that did not wait for its turn)
 *
 * ```ts import.meta.vitest
 * import { Check } from "effect-dgen/testing"
 *
 * const runs = [{ server: "cart", number: 2, id: "b" }, { server: "cart", number: 1, id: "a" }]
 * Check.durableActions(runs, new Map([["cart", 3]]))
 * // => ["action 1 of cart ran first after action 2", "action 3 of cart did not run"]
 * ```
 *
 * @since 0.1.0
 * @category checks
 */
export const durableActions = (
  runs: ReadonlyArray<DurableRun>,
  requested: ReadonlyMap<string, number>
): ReadonlyArray<string> => {
  const problems: Array<string> = []
  const ids = new Map<string, string>()
  const last = new Map<string, number>()
  for (const { id, number, server } of runs) {
    const name = `action ${number} of ${server}`
    const previousId = ids.get(name)
    if (previousId !== undefined && previousId !== id) problems.push(`${name} ran with two ids`)
    if (previousId !== undefined) continue
    ids.set(name, id)
    const before = last.get(server) ?? 0
    if (number < before) problems.push(`${name} ran first after action ${before}`)
    if (number > (requested.get(server) ?? 0)) problems.push(`${name} ran, which was not asked for`)
    last.set(server, Math.max(before, number))
  }
  for (const [server, count] of requested) {
    for (let number = 1; number <= count; number++) {
      if (!ids.has(`action ${number} of ${server}`)) problems.push(`action ${number} of ${server} did not run`)
    }
  }
  return problems
}

/**
 * One operation on a shared object, as whoever called it saw it: from when to when, what was asked, and what was
 * answered; `answer` is missing when the caller does not know whether it happened.
 *
 * @since 0.1.0
 * @category models
 */
export interface Operation<Input, Output> {
  readonly begin: number
  readonly end: number
  readonly input: Input
  readonly output?: { readonly value: Output } | undefined
}

/**
 * What an object does: its first state, and its next state and answer for each operation.
 *
 * @since 0.1.0
 * @category models
 */
export interface Model<State, Input, Output> {
  readonly initial: State
  readonly apply: (state: State, input: Input) => { readonly state: State; readonly output: Output }
  /** Tells states, and answers, apart. Default: by their structure, and instances of other classes by their JSON. */
  readonly key?: ((value: State | Output) => string) | undefined
}

/** More operations than this take too long to try in all orders. */
const MAX_OPERATIONS = 24

/**
 * Whether there is an order of the operations, each at some moment between its begin and its end, in which the model gives
 * the answers that were given (linearizability). Operations without an answer may have happened at any time after their
 * begin, or never. All orders are tried, so histories must be small: at most 24 operations.
 *
 * **Example** (A read of what was overwritten before it began)
 *
 * ```ts import.meta.vitest
 * import { Check } from "effect-dgen/testing"
 *
 * const register = {
 *   initial: 0,
 *   apply: (state: number, write: number | undefined) =>
 *     write === undefined ? { state, output: state } : { state: write, output: write }
 * }
 *
 * Check.linearizable(register, [
 *   { begin: 0, end: 1, input: 7, output: { value: 7 } },
 *   { begin: 2, end: 3, input: undefined, output: { value: 0 } }
 * ])
 * // => false
 * ```
 *
 * @since 0.1.0
 * @category checks
 */
export const linearizable = <State, Input, Output>(
  model: Model<State, Input, Output>,
  history: ReadonlyArray<Operation<Input, Output>>
): boolean => {
  if (history.length > MAX_OPERATIONS) {
    throw new RangeError(
      `Check.linearizable: ${history.length} operations are too many, ${MAX_OPERATIONS} are allowed`
    )
  }
  const key = model.key ?? ((value: unknown) => toCanonicalString(value, (instance) => [JSON.stringify(instance)]))
  const completed = history.reduce((bits, operation, i) => operation.output === undefined ? bits : bits | (1 << i), 0)
  const failed = new Set<string>()
  const search = (state: State, done: number): boolean => {
    if ((done & completed) === completed) return true
    const name = `${done} ${key(state)}`
    if (failed.has(name)) return false
    // what ended before another one began comes before it
    const firstEnd = Math.min(
      ...history.map((operation, i) => done & (1 << i) || operation.output === undefined ? Infinity : operation.end)
    )
    for (let i = 0; i < history.length; i++) {
      const operation = history[i]!
      if (done & (1 << i) || operation.begin > firstEnd) continue
      const next = model.apply(state, operation.input)
      const matches = operation.output === undefined || key(next.output) === key(operation.output.value)
      if (matches && search(next.state, done | (1 << i))) return true
    }
    failed.add(name)
    return false
  }
  return search(model.initial, 0)
}
