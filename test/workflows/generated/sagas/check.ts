/** Judges a saga by the provider's ledger, the ends of its executions, the logs and `problems`. It has no model of the engine. */
import type { Saga } from "./program.ts"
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

/** What the operator gives up is no exception here, because they undo by hand whatever the problem names. */
const isExcepted = ({ isDiscarded, wasMissed }: Line): boolean => wasMissed || isDiscarded

const findInEnd = (end: End, { logs, problems, provider: { ledger } }: Observation): Array<string> => {
  const { execution, id, receipts, status } = end
  if (!hasEnded(end)) return [`${execution} has not ended, but is ${status}: ${problems.join("; ")}`]
  const held = ledger.filter((line, receipt) =>
    line.execution === execution && line.undone === 0 && !isExcepted(line) && !receipts.includes(receipt)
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

export const findViolations = ({ cancel }: Saga, observation: Observation): Array<string> => {
  const { ledger, senders, strayUndos } = observation.provider
  const hasSentEarly = cancel?.commit === 0 && [...senders].some((execution) => execution.startsWith("a"))
  return [
    ...observation.ends.flatMap((end) => findInEnd(end, observation)),
    ...ledger.flatMap(({ execution, name, undone }) => undone > 1 ? [`${execution} has undone ${name} twice`] : []),
    ...Array.from(strayUndos, (execution) => `${execution} has undone a request that it has not made`),
    ...hasSentEarly ? ["a was cancelled before its first run, but has sent a request"] : []
  ]
}
