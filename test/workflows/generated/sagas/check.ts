/** Judges a saga by the provider's ledger, the ends of its executions, the logs and `problems`. It has no model of the engine. */
import { nodesOf, type Saga } from "./program.ts"
import type { Line, Provider } from "./provider.ts"

export interface End {
  readonly execution: string
  readonly id: string
  readonly status: string
  /** The result of a success. */
  readonly receipts: ReadonlyArray<number>
}

export interface Observation {
  readonly provider: Provider
  readonly ends: ReadonlyArray<End>
  readonly logs: ReadonlyArray<string>
  readonly problems: ReadonlyArray<string>
}

export const hasEnded = ({ status }: End): boolean => ["succeeded", "failed", "interrupted"].includes(status)

/**
 * The operator undoes by hand whatever they give up, so that is no exception. An unsafe cancellation gives a compensation up
 * too if it meets a stopped execution, and then only the log says so.
 */
const isGivenUp = ({ cancel }: Saga, { execution, name }: Line, logs: ReadonlyArray<string>): boolean =>
  cancel?.isUnsafe === true && execution === "a" &&
  logs.some((log) => log.includes(`key "a": an unsafe interrupt has given up the compensation of "${name}"`))

/**
 * The run after a crash or a shutdown sends a request again, and so waits for it. A request is therefore abandoned for good
 * only by its own timeout, or if the repeated activity throws.
 */
const isAbandoned = ({ fault }: Saga, { answer, name }: Line): boolean => answer === "late" || fault?.name === name

const isExcepted = (saga: Saga, line: Line, logs: ReadonlyArray<string>): boolean =>
  (line.wasMissed && isAbandoned(saga, line)) || isGivenUp(saga, line, logs) || line.isDiscarded

const findInEnd = (saga: Saga, end: End, { logs, problems, provider: { ledger } }: Observation): Array<string> => {
  const { execution, id, receipts, status } = end
  if (!hasEnded(end)) return [`${execution} has not ended, but is ${status}: ${problems.join("; ")}`]
  const held = ledger.filter((line, receipt) =>
    line.execution === execution && line.undone === 0 && !isExcepted(saga, line, logs) && !receipts.includes(receipt)
  )
  if (status !== "succeeded") return held.map(({ name }) => `${execution} has ended, but ${name} is in effect`)
  const countWarnings = (name: string) =>
    logs.filter((line) => line.includes(id) && line.includes(`compensable activity "${name}"`)).length
  const used = receipts.map((receipt) => ledger[receipt]!)
  return [
    ...used.flatMap(({ name, undone }) => undone > 0 ? [`${execution} has succeeded, but ${name} was undone`] : []),
    ...used.flatMap(({ name }) => countWarnings(name) > 0 ? [`${execution} has warned of ${name} in vain`] : []),
    ...held.flatMap(({ name }) =>
      countWarnings(name) === 1 ? [] : [`${execution} also holds ${name}, with ${countWarnings(name)} warnings`]
    )
  ]
}

/** No interrupt reaches a detached fork, so it can start a child, whose requests are its own. */
const isInDetachedChild = ({ root }: Saga, execution: string): boolean =>
  nodesOf(root).some((node) =>
    node.kind === "forkDetach" && nodesOf(node.parts[0]!).some(({ name }) => execution.split("/")[1] === name)
  )

export const findViolations = (saga: Saga, observation: Observation): Array<string> => {
  const { ledger, senders, strayUndos } = observation.provider
  const hasSentEarly = saga.cancel?.commit === 0 &&
    [...senders].some((execution) => execution.startsWith("a") && !isInDetachedChild(saga, execution))
  return [
    ...observation.ends.flatMap((end) => findInEnd(saga, end, observation)),
    ...ledger.flatMap(({ execution, name, undone }) => undone > 1 ? [`${execution} has undone ${name} twice`] : []),
    ...Array.from(strayUndos, (execution) => `${execution} has undone a request that it has not made`),
    ...hasSentEarly ? ["a was cancelled before its first run, but has sent a request"] : []
  ]
}
