/** The messages between the chaos test and its child processes. */

/** Every process sends messages. A host also handles them. */
export type Role = "host" | "caller"

export interface Assignment {
  readonly url: string
  readonly role: Role
  /** Unique across all processes of a run. */
  readonly name: string
  readonly seed: number
}

export type Command = "stop sending" | "close"

export interface Message {
  readonly id: string
  /** A sender sends one message at a time. */
  readonly sender: string
  readonly account: number
}

export type ChildEvent =
  /** `position` is the reply of a call. */
  | { readonly _tag: "Acknowledged"; readonly message: Message; readonly position: number | undefined }
  /** The send failed with an error which says that it had no effect. */
  | { readonly _tag: "Rejected"; readonly message: Message; readonly error: string }
  /** The send failed, and may or may not take effect. */
  | { readonly _tag: "Unknown"; readonly message: Message; readonly error: string }
  /** The handler of a durable action or a job has started. */
  | { readonly _tag: "Ran"; readonly id: string }
  | { readonly _tag: "Problem"; readonly text: string }
  | { readonly _tag: "Logged"; readonly text: string }
  | { readonly _tag: "StoppedSending" }
