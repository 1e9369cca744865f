// What the page calls the operations that a sentence of `Admin` names, where the CLI prints their commands.
import type { Operation, Responses } from "../api/types.ts"

export interface Control {
  /** A `button` makes a write, and so does a `field` of its dialog. A `view` is a page or a card with that title. */
  readonly kind: "button" | "field" | "view"
  readonly label: string
  /** Whether `label` describes the control, and is not written on it. */
  readonly isPhrase?: true
}

/** The key is the name of an operation, followed by its flags if it has any. */
export type Controls = Readonly<Partial<Record<Operation | keyof Responses | `${Operation} --${string}`, Control>>>

export const button = (label: string): Control => ({ kind: "button", label })

const view = (label: string): Control => ({ kind: "view", label })

const field = (label: string): Control => ({ kind: "field", label, isPhrase: true })

export const CONTROLS: Controls = {
  "deadLetters.list": view("Dead letters"),
  "deadLetters.requeueAll": button("Requeue all"),
  "jobs.keys": view("Keys and limits"),
  "jobs.remove": button("Remove"),
  "jobs.requeue": button("Requeue"),
  "messages.deadLetter": button("Dead-letter"),
  "messages.remove": button("Remove"),
  "messages.retry": button("Retry now"),
  "processes.list": view("Processes"),
  "schedules.remove": button("Remove"),
  "servers.cancelTimer": button("Cancel timer"),
  "servers.clearDroppedCasts": button("Clear"),
  "servers.durableActions": view("Durable actions"),
  "servers.kill": button("Kill and delete"),
  "servers.queue": view("Queue"),
  "servers.unlock": button("Unlock"),
  "tenants.resume": button("Resume"),
  "workflows.get": { kind: "view", label: "the execution's page", isPhrase: true },
  "workflows.giveUp": button("Give up"),
  "workflows.interrupt": button("Interrupt"),
  "workflows.interrupt --unsafe": button("Interrupt unsafely"),
  "workflows.keys": view("Keys and limits"),
  "workflows.list": view("Workflows"),
  "workflows.remove": button("Remove"),
  "workflows.remove --force": button("Remove"),
  "workflows.resume": button("Resume"),
  "workflows.resume --force": button("Resume with force"),
  "workflows.retry": button("Retry"),
  "workflows.retry --accept": field(`the field "Accept these steps"`),
  "workflows.retry --force": field(`the box "Force"`),
  "workflows.retry --from": field(`the field "From the step"`),
  "workflows.settle": button("Settle"),
  "workflows.settle --force": button("Settle early"),
  "workflows.terminate": button("Terminate")
}
