/**
 * Checks for test histories. They compare the messages and replies that clients saw with the messages that a server
 * applied. Except for `linearizable`, each check returns a description of every problem, or an empty array if it
 * passes.
 *
 * The server must record the messages that it applied: have the handlers append each message's id to the state, and
 * read the state at the end of the test.
 *
 * @since 0.1.0
 */
import { toCanonicalString } from "../internal/base/encoding/canonical.ts"

/**
 * The results that senders observed: the acknowledged messages of each sender in the order sent, and the rejected
 * messages.
 */
interface Sent {
  readonly acknowledged: ReadonlyMap<string, ReadonlyArray<string>>
  readonly rejected?: Iterable<string> | undefined
}

/**
 * Checks that every acknowledged message was applied, that no message was applied twice, that no rejected message was
 * applied, and that each sender's messages were applied in the order sent.
 *
 * **Example** (Detecting a lost message)
 *
 * ```ts import.meta.vitest
 * import { Check } from "effect-dgen/testing"
 *
 * Check.exactlyOnce({ acknowledged: new Map([["ada", ["1", "2"]]]) }, ["1"])
 * // => ["2 was acknowledged but not applied"]
 * ```
 *
 * @since 0.1.0
 * @category checks
 */
export const exactlyOnce = (sent: Sent, applied: ReadonlyArray<string>): ReadonlyArray<string> => {
  const problems: Array<string> = []
  const positions = new Map<string, number>()
  applied.forEach((message, position) => {
    if (positions.has(message)) {
      problems.push(`${message} was applied twice, at ${positions.get(message)} and ${position}`)
    } else positions.set(message, position)
  })
  for (const [sender, messages] of sent.acknowledged) {
    let last = -1
    for (const message of messages) {
      const position = positions.get(message)
      if (position === undefined) problems.push(`${message} was acknowledged but not applied`)
      else if (position < last) {
        problems.push(`${message} of ${sender} was applied before a message that was sent earlier`)
      } else last = position
    }
  }
  for (const message of sent.rejected ?? []) {
    if (positions.has(message)) problems.push(`${message} was rejected but applied`)
  }
  return problems
}

/**
 * Checks that actions ran only for applied messages, and at most once per message. With `all`, also checks that an
 * action ran for every applied message. Use `all` only in tests without crashes, because a process that crashes after a
 * commit loses that commit's actions.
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
    if (!appliedMessages.has(message)) problems.push(`the action of ${message} ran, but the message was not applied`)
    seen.add(message)
  }
  if (options.all) {
    for (const message of appliedMessages) if (!seen.has(message)) problems.push(`the action of ${message} did not run`)
  }
  return problems
}

/**
 * The observed results of messages with idempotency keys. `replies` has the replies that callers received, by key.
 * `effects` lists a key once for each time that its message took effect.
 */
interface IdempotencyHistory {
  readonly replies: ReadonlyMap<string, Iterable<string>>
  readonly effects: Iterable<string>
}

/**
 * Checks that each idempotency key took effect at most once, that each key with a reply took effect, and that all
 * callers of a key received the same reply. These properties hold within the definition's `idempotencyRetention`.
 *
 * **Example** (Detecting a duplicate payment)
 *
 * ```ts import.meta.vitest
 * import { Check } from "effect-dgen/testing"
 *
 * Check.idempotency({ replies: new Map([["order-17", ["receipt 1", "receipt 2"]]]), effects: ["order-17", "order-17"] })
 * // => ["order-17 took effect twice", "order-17 got different replies: receipt 1 and receipt 2"]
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
    if (first !== undefined && !seen.has(key)) problems.push(`${key} got a reply but did not take effect`)
    for (const other of others) problems.push(`${key} got different replies: ${first} and ${other}`)
  }
  return problems
}

/**
 * One run of a durable action. `number` is the action's position among the actions that `server` requested.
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
 * Checks that every durable action ran at least once and always with the same id, and that each server's actions had
 * their first runs in order. `requested` has the number of actions that each server requested. Action numbers start at
 * 1.
 *
 * **Example** (Detecting actions that ran out of order)
 *
 * ```ts import.meta.vitest
 * import { Check } from "effect-dgen/testing"
 *
 * const runs = [{ server: "cart", number: 2, id: "b" }, { server: "cart", number: 1, id: "a" }]
 * Check.durableActions(runs, new Map([["cart", 3]]))
 * // => ["action 1 of cart first ran after action 2", "action 3 of cart did not run"]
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
    if (number < before) problems.push(`${name} first ran after action ${before}`)
    if (number > (requested.get(server) ?? 0)) problems.push(`${name} ran but was not requested`)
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
 * One operation on a shared object, as its caller observed it: start time, end time, input and output. Omit `output` if
 * the caller does not know whether the operation took effect.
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
 * The sequential specification of an object: its initial state, and the next state and output for each operation.
 *
 * @since 0.1.0
 * @category models
 */
export interface Model<State, Input, Output> {
  readonly initial: State
  readonly apply: (state: State, input: Input) => { readonly state: State; readonly output: Output }
  /**
   * Returns a string that identifies a state or an output. Two values count as equal if their strings are equal. The
   * default compares values structurally, and class instances by their JSON.
   */
  readonly key?: ((value: State | Output) => string) | undefined
}

/** Maximum length of a history. The search takes exponential time. */
const MAX_OPERATIONS = 24

/**
 * Returns whether a history is linearizable: whether the operations can be ordered, each at a point between its `begin`
 * and its `end`, so that the model produces the observed outputs. An operation without an output may have taken effect
 * at any time after its `begin`, or never. The search is exhaustive, so it throws a `RangeError` for a history of more than
 * 24 operations.
 *
 * **Example** (Detecting a stale read)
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
      `Check.linearizable: the history has ${history.length} operations, but at most ${MAX_OPERATIONS} are allowed`
    )
  }
  const key = model.key ?? ((value: unknown) => toCanonicalString(value, (instance) => [JSON.stringify(instance)]))
  // A mask is a set of operations, in which bit `i` stands for `history[i]`.
  const completedMask = history.reduce(
    (bits, operation, i) => operation.output === undefined ? bits : bits | (1 << i),
    0
  )
  const deadEnds = new Set<string>()
  const search = (state: State, orderedMask: number): boolean => {
    if ((orderedMask & completedMask) === completedMask) return true
    const searchKey = `${orderedMask} ${key(state)}`
    if (deadEnds.has(searchKey)) return false
    const isOrdered = (i: number) => (orderedMask & (1 << i)) !== 0
    // The next operation must have begun before any remaining operation ended. Operations without an output have no
    // known end.
    const firstEnd = Math.min(
      ...history.map((operation, i) => isOrdered(i) || operation.output === undefined ? Infinity : operation.end)
    )
    for (let i = 0; i < history.length; i++) {
      const operation = history[i]!
      if (isOrdered(i) || operation.begin > firstEnd) continue
      const next = model.apply(state, operation.input)
      const matches = operation.output === undefined || key(next.output) === key(operation.output.value)
      if (matches && search(next.state, orderedMask | (1 << i))) return true
    }
    deadEnds.add(searchKey)
    return false
  }
  return search(model.initial, 0)
}
