/**
 * The names under which a history stores the _parts_ of a `DgenWorkflow.call`. For an operator and in messages, they are
 * one step with the call's own name, so each stored name must say what it belongs to. Code that only shows or lists a step
 * asks the table in `reservedDeferreds.ts`. This file is for code that must tell the parts and the rounds apart.
 *
 * A call sends a new message after its withdrawal, or after an operator's retry has discarded its reply. Each message of
 * one attempt is a _round_, counted from 1.
 */
import { SLEEP_PREFIX } from "../base/platform/effectInternals.ts"
import { shortenName } from "./fitToKey.ts"

const PREFIX = "DgenCall/"

export const SENDING_PREFIX = `${PREFIX}send/`

export const REPLY_PREFIX = `${PREFIX}reply/`

/** Leaves room for the prefixes, so that all parts keep the same name. */
const MAX_NAME_LENGTH = 900

/** Returns the name that the history has for a call. Applying this to its own result changes nothing. */
export const toCallName = (name: string): string => shortenName(name, MAX_NAME_LENGTH)

/** Identifies one message of a call within its execution. */
export interface Round {
  readonly name: string
  readonly attempt: number
  readonly round: number
}

/** The step that enqueues the message. Like any step, it is stored with its attempt. */
export const toSendingName = ({ name, round }: Round): string => `${SENDING_PREFIX}${round}/${name}`

/** The step that tells the server that the execution waits no longer. */
export const toWithdrawalName = ({ name, round }: Round): string => `${PREFIX}withdraw/${round}/${name}`

/** The deferred that receives the reply. */
export const toReplyName = ({ attempt, name, round }: Round): string => `${REPLY_PREFIX}${attempt}.${round}/${name}`

/** The timer of the option `timeout`. `use` counts the calls with this name. */
export const toTimeoutName = (name: string, use: number): string => `${SLEEP_PREFIX}${PREFIX}timeout/${use}/${name}`

/** `attempt` is 0 unless the part is a reply. The `round` of a timeout is its use. */
export interface CallPart extends Round {
  readonly part: "send" | "withdraw" | "reply" | "timeout"
}

const PART = /^DgenCall\/(send|withdraw|reply|timeout)\/(?:(\d+)\.)?(\d+)\/(.*)$/s

/** Returns `undefined` for the name of any other step, deferred or timer. */
export const toCallPart = (storedName: string): CallPart | undefined => {
  const name = storedName.startsWith(SLEEP_PREFIX) ? storedName.slice(SLEEP_PREFIX.length) : storedName
  const match = name.startsWith(PREFIX) ? PART.exec(name) : null
  if (match === null) return undefined
  return {
    part: match[1] as CallPart["part"],
    attempt: Number(match[2] ?? 0),
    round: Number(match[3]),
    name: match[4]!
  }
}

/** Like `toCallPart`, for the key of any event, which is the JSON text of its path. A step has its attempt too. */
export const toCallPartByKey = (key: string): CallPart | undefined => {
  if (!key.includes(PREFIX)) return undefined
  const [kind, name, attempt] = JSON.parse(key) as [string, string, number]
  const part = kind === "step" || kind === "deferred" || kind === "clock" ? toCallPart(name) : undefined
  return part !== undefined && kind === "step" ? { ...part, attempt } : part
}
