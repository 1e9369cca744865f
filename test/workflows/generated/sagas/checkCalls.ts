/** Judges each entry of a saga's journal by the entries before it. The rules are the promises of `compensable` and of compensations. */
import {
  type Call,
  callsOf,
  type Entry,
  has,
  hasFinalRefusal,
  historyOf,
  HOUR,
  isCall,
  isDecision,
  isLocalStep,
  isRefused,
  isRefusedAtOnce,
  MINUTE,
  openSends,
  type Report,
  since
} from "./journal.ts"
import { nodesOf, type Request, type Saga } from "./program.ts"
import { MESSAGES } from "./provider.ts"
import { PLAIN_TIMEOUT_MILLIS } from "./workflows.ts"

const REPEAT_LIMIT_MILLIS = 12 * HOUR
const DEFAULT_TIMEOUT_MILLIS = 30_000

/** No generated request has a longer one. */
export const DEFAULT_SETTLE_MILLIS = 5 * MINUTE

/** Virtual time also advances while the process is busy. */
const TOLERANCE_MILLIS = 100

/** Each rule is a text, and whether it is violated. */
export type Rules = Record<string, boolean>

export const listViolated = (subject: string, rules: Rules): Array<string> =>
  Object.keys(rules).filter((text) => rules[text]).map((text) => `${subject} ${text}`)

interface Context {
  /** The earlier entries of the same node. */
  readonly before: ReadonlyArray<Entry>
  readonly request: Request | undefined
  /** Whether no run is ever abandoned. Otherwise the engine may know less than the journal, and must assume the worst. */
  readonly isCalm: boolean
}

const isTooLate = ({ at }: Call, [first]: ReadonlyArray<Call>) =>
  first !== undefined && at - first.at > REPEAT_LIMIT_MILLIS + TOLERANCE_MILLIS

const rulesOfSend = (call: Call, { before, isCalm }: Context): Rules => ({
  "was sent again after its result": has(before, "value"),
  "was sent after its compensation had begun": has(before, "find", "undo"),
  "was sent again after NoAnswer, without force": has(since(before, "force"), "noAnswer"),
  "was sent again after a final refusal": has(since(before, "force", "retry"), "refusal") ||
    (isCalm && hasFinalRefusal(before)),
  // The end of a process and an unsafe interrupt can each lose the record of a refusal.
  "was sent again after a refused repetition": !has(before, "unsafe") &&
    openSends(before).slice(1).some((send) => isRefused(send) && send.process === call.process),
  "was sent again after more than twelve hours": isTooLate(call, openSends(before))
})

const rulesOfFind = ({ at }: Call, { before, isCalm, request }: Context): Rules => {
  const sends = callsOf(before, "send")
  return {
    "was looked up although its result was recorded": has(before, "value") ||
      (isCalm && sends.at(-1)?.end === "answered"),
    "was looked up although it was never sent": isCalm && sends.length === 0,
    "was looked up after a final refusal": !has(before, "force", "retry") &&
      (has(before, "refusal") || (isCalm && isRefusedAtOnce(sends))),
    "was looked up without a wait for a late request":
      at - (sends.at(-1)?.at ?? -Infinity) < (request!.settleMillis ?? DEFAULT_SETTLE_MILLIS)
  }
}

const rulesOfUndo = (call: Call, { before }: Context): Rules => ({
  "was undone again after more than twelve hours": isTooLate(call, callsOf(since(before, "resume"), "undo"))
})

const rulesOfCall = (call: Call, context: Context): Rules => {
  const { before, isCalm, request } = context
  const timeout = request === undefined ? PLAIN_TIMEOUT_MILLIS : request.timeoutMillis ?? DEFAULT_TIMEOUT_MILLIS
  const earlier = before.filter(isCall)
  return {
    ...{ send: rulesOfSend, find: rulesOfFind, undo: rulesOfUndo }[call.kind](call, context),
    [`has changed the key of its ${call.kind}`]: earlier.some(({ key, kind }) =>
      (key === call.key) !== ((kind === "undo") === (call.kind === "undo"))
    ),
    [`has called ${call.kind} after it was given up or terminated`]: before.filter(isDecision).some(({ at }) =>
      call.at > at + TOLERANCE_MILLIS
    ),
    [`has outlasted the timeout of its ${call.kind}`]: (call.millis ?? Infinity) > timeout + TOLERANCE_MILLIS,
    "was abandoned before its timeout": isCalm && call.kind === "send" && call.end === "abandoned" &&
      call.millis! < timeout - TOLERANCE_MILLIS
  }
}

const rulesOfReport = ({ keys, kind, message }: Report, { before, isCalm, request }: Context): Rules => {
  const sends = openSends(before)
  if (keys !== undefined) {
    return {
      "was returned with a wrong key": before.filter(isCall).some(({ key, kind }) =>
        key !== (kind === "undo" ? keys.compensationKey : keys.key)
      )
    }
  }
  if (kind === "refusal") {
    return { "has ended with a refusal that proves nothing": sends.length > 0 && !hasFinalRefusal(before) }
  }
  if (kind !== "noAnswer" || !isCalm || sends.length === 0) return {}
  const { millis = 0, times = 1 } = request!.retry ?? {}
  const lastMessage = (MESSAGES as Record<string, string>)[sends.at(-1)!.answer] ?? ""
  const endsWithSchedule = times * millis < REPEAT_LIMIT_MILLIS && !isRefused(sends.at(-1)!)
  // A retry from a parallel step keeps the attempts before that step, and they still count for the schedule.
  const attempts = callsOf(before, "send").length
  return {
    "has ended with NoAnswer despite an answer": hasFinalRefusal(before) || sends.at(-1)!.end === "answered",
    "has ended with NoAnswer before the end of its schedule": endsWithSchedule && attempts <= times,
    "has ended with NoAnswer, but without the last failure's message": !message!.includes(lastMessage)
  }
}

export const findInCalls = (saga: Saga, journal: ReadonlyArray<Entry>, hasCrashed: boolean): Array<string> => {
  const { cancel, fault, root } = saga
  const requests = nodesOf(root).filter((node) => node.kind === "request")
  const owners = new Map<string, string>()
  return journal.flatMap((entry, index) => {
    const { execution, name } = entry
    if (name === undefined || isDecision(entry) || isLocalStep(entry)) return []
    const subject = `${name} of ${execution}`
    const request = requests.find((node) => node.name === name)
    const isCalm = !hasCrashed && !fault?.isDeploy && !(cancel?.isUnsafe && execution === "a")
    const context = { before: historyOf(journal.slice(0, index), execution, name), request, isCalm }
    if (nodesOf(root).some((node) => node.kind === "serverCall" && node.name === name)) return []
    // An ordinary activity has none of the promises of a request.
    if (entry.kind === "send" && request === undefined) return []
    if (!isCall(entry)) return listViolated(subject, rulesOfReport(entry, context))
    const owner = owners.get(entry.key) ?? subject
    owners.set(entry.key, owner)
    return listViolated(subject, { ...rulesOfCall(entry, context), [`has the key of ${owner}`]: owner !== subject })
  })
}
