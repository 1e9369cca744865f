/** What the processes of a chaos run have reported, and the comparison with what the store contains in the end. */
import { Check } from "effect-dgen/testing"
import type { ChildEvent, Message } from "./protocol.ts"
import { CONSEQUENCES } from "./workload.ts"

export interface FinalState {
  /** The log of each account. */
  readonly logs: ReadonlyArray<ReadonlyArray<string>>
  /** The ids in the application's table. */
  readonly deposits: ReadonlyArray<string>
}

const SHOWN_LOGS = 5
const MAX_LINE_LENGTH = 240

const isOrder = (id: string) => id.startsWith("order:") && !id.includes("/")

export class History {
  readonly problems: Array<string> = []
  readonly acknowledged: Array<Message & { readonly position: number | undefined }> = []
  readonly rejected: Array<string> = []
  processes = 0
  readonly #faults: Array<string> = []
  readonly #logs = new Map<string, Array<string>>()
  /** The latest result of each sender, by process. */
  readonly #results = new Map<string, Map<string, string>>()
  readonly #runs = new Set<string>()
  readonly #startedMillis = performance.now()

  #stamp(text: string): string {
    return `${((performance.now() - this.#startedMillis) / 1_000).toFixed(1)} s: ${text.slice(0, MAX_LINE_LENGTH)}`
  }

  noteFault(text: string): void {
    this.#faults.push(this.#stamp(text))
  }

  describeFaults(): Array<string> {
    return [...this.#faults, this.#stamp("now")]
  }

  /** The latest log messages of a process, and the latest result of each of its senders. */
  describeProcess(process: string): Array<string> {
    return [...this.#logs.get(process)?.slice(-SHOWN_LOGS) ?? [], ...this.#results.get(process)?.values() ?? []]
  }

  record(process: string, event: ChildEvent): void {
    if ("message" in event) {
      const result = this.#stamp(`${event.message.id} ${"error" in event ? event.error : "was acknowledged"}`)
      this.#results.set(process, (this.#results.get(process) ?? new Map()).set(event.message.sender, result))
    }
    switch (event._tag) {
      case "Acknowledged":
        return void this.acknowledged.push({ ...event.message, position: event.position })
      case "Rejected":
        return void this.rejected.push(event.message.id)
      case "Unknown":
      case "StoppedSending":
        return
      case "Ran":
        return void this.#runs.add(event.id)
      case "Problem":
        return void this.problems.push(event.text)
      case "Logged":
        return void this.#logs.set(process, [...this.#logs.get(process) ?? [], this.#stamp(`logged ${event.text}`)])
    }
  }

  /** Returns the violated guarantees. */
  check({ deposits, logs }: FinalState): Array<string> {
    const applied = new Set(logs.flat())
    const problems = logs.flatMap((log, account) => this.#checkAccount(account, log))
    const consequences = new Set([...applied].filter(isOrder).flatMap((id) => CONSEQUENCES.map((by) => `${id}/${by}`)))
    for (const id of consequences) if (!applied.has(id)) problems.push(`${id} is missing, but its order was applied`)
    for (const id of new Set([...applied, ...this.#runs])) {
      if (id.includes("/") && !consequences.has(id)) problems.push(`${id} ran, but its order was not applied`)
    }
    const rows = new Set(deposits)
    for (const id of new Set([...applied, ...rows])) {
      if (id.startsWith("deposit:") && rows.has(id) !== applied.has(id)) {
        problems.push(`${id} has ${rows.has(id) ? "a row but no message" : "a message but no row"}`)
      }
    }
    return problems
  }

  #checkAccount(account: number, log: ReadonlyArray<string>): Array<string> {
    const messages = this.acknowledged.filter((message) => message.account === account)
    const acknowledged = new Map<string, Array<string>>()
    for (const { id, sender } of messages) acknowledged.set(sender, [...acknowledged.get(sender) ?? [], id])
    return [
      ...Check.exactlyOnce({ acknowledged, rejected: this.rejected }, log),
      ...messages.filter(({ id, position }) => position !== undefined && log[position] !== id)
        .map(({ id, position }) => `${id} got the reply ${position}, but is at position ${log.indexOf(id)}`)
    ]
  }
}
