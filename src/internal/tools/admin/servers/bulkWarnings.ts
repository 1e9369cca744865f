/**
 * What an operator reads before requeuing or removing all dead letters of a server, or purging servers. A counter says neither
 * which messages those are, nor how many of them a requeue leaves, so these warnings read them all.
 */
import * as Effect from "effect/Effect"
import * as Stream from "effect/Stream"
import * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import * as Cursor from "../../../base/encoding/cursor.ts"
import * as DeadLetters from "../../../queue/deadLetters.ts"
import { tryDecode } from "../../../queue/envelope.ts"
import { serversPrefix } from "../../../server/storage/layout/layout.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { plural } from "../display/format.ts"
import { formatAddress } from "../display/tupleSyntax.ts"
import { join } from "../display/wording.ts"
import { Examples } from "../operation/examples.ts"
import type * as Input from "../operation/input.ts"
import { readManifest } from "../operation/nameLookup.ts"
import { nothingSelected, type Search, search } from "../operation/operation.ts"
import { examineAll, ROWS_AT_A_TIME } from "../operation/scan.ts"
import { scanAddresses, tuidRange } from "./addressScan.ts"
import { mayHaveActed } from "./deadLetterAdvice.ts"
import { findServer } from "./list.ts"

type Selection = Input.Server & { readonly upTo: string | undefined }

interface Letter {
  readonly tag: string
  readonly isRiskyCall: boolean
  readonly isFromWorkflow: boolean
  readonly mayHaveActed: boolean
}

const MAX_NAMED_TAGS = 8

const readDeadLetters = Effect.fnUntraced(function*(selection: Selection, limit: number, start: string | undefined) {
  const { definition, upTo } = selection
  const { keys, tx } = yield* findServer(selection)
  const manifest = yield* readManifest(tx, definition)
  const { cursor, items } = yield* DeadLetters.page(tx, keys, { limit, cursor: start })
  const selected = items.filter((letter) => upTo === undefined || DeadLetters.isUpTo(letter, upTo))
  const letters = selected.map((letter): Letter => {
    const { caller, tag = "unreadable" } = tryDecode(letter.message) ?? {}
    return {
      tag: sanitizeText(tag),
      isRiskyCall: DeadLetters.isRiskyCall(letter),
      isFromWorkflow: caller?.openCall !== undefined,
      mayHaveActed: caller === undefined && mayHaveActed(letter, manifest)
    }
  })
  return { items: letters, cursor: selected.length === 0 ? undefined : cursor }
})

/** Counts messages by their tags. */
class Tally {
  total = 0
  readonly #byTag = new Map<string, number>()

  add(tag: string): void {
    this.total++
    this.#byTag.set(tag, (this.#byTag.get(tag) ?? 0) + 1)
  }

  /** Returns a text such as "3 Book and 1 Cancel", with the most frequent tags. */
  toString(): string {
    const tags = [...this.#byTag].sort(([, a], [, b]) => b - a)
    const named = tags.slice(0, MAX_NAMED_TAGS).map(([tag, count]) => `${count.toLocaleString("en")} ${tag}`)
    return new Intl.ListFormat("en").format(tags.length > MAX_NAMED_TAGS ? [...named, "others"] : named)
  }
}

const hasNone = ({ definition, tuid }: Selection): string => `${formatAddress(definition, tuid)} has no dead letters.`

/** The selected dead letters. A requeue leaves the `riskyCalls`. */
class Survey {
  readonly all = new Tally()
  readonly riskyCalls = new Tally()
  readonly others = new Tally()
  mayHaveActed = 0
  workflowCalls = 0

  add({ isFromWorkflow, isRiskyCall, mayHaveActed, tag }: Letter): this {
    for (const tally of [this.all, isRiskyCall ? this.riskyCalls : this.others]) tally.add(tag)
    if (mayHaveActed) this.mayHaveActed++
    if (isFromWorkflow) this.workflowCalls++
    return this
  }
}

/** Most servers have less than a page of dead letters, which needs no search. */
const warnOfDeadLetters = (emptyOutput: unknown, describe: (survey: Survey) => string) =>
  Effect.fnUntraced(function*(selection: Selection) {
    const read = (limit: number, cursor?: string) => readDeadLetters(selection, limit, cursor)
    const warn = (survey: Survey) =>
      survey.all.total === 0 ? nothingSelected(hasNone(selection), emptyOutput) : describe(survey)
    const add = (survey: Survey, letter: Letter) => survey.add(letter)
    const { cursor, items } = yield* read((yield* CurrentAttempt).pageSize(ROWS_AT_A_TIME))
    if (cursor === undefined) return warn(items.reduce(add, new Survey()))
    return search((onProgress) =>
      Effect.map(Stream.runFold(examineAll(ROWS_AT_A_TIME, read, onProgress), () => new Survey(), add), warn)
    )
  })

export const warnOfRequeueAll = warnOfDeadLetters(
  { requeued: 0, callsLeft: 0 },
  ({ mayHaveActed, others, riskyCalls }) =>
    String(join([
      `This requeues ${plural(others.total, "dead letter")}.`,
      others.total > 0 && `By message: ${others}.`,
      riskyCalls.total > 0 && `It leaves ${plural(riskyCalls.total, "call")} in place: ${riskyCalls}.`,
      mayHaveActed > 0 &&
      `They include messages whose handler works outside a transaction (${mayHaveActed.toLocaleString("en")}). Its ` +
        "side effect may already have happened, and a requeue would then repeat it. Check first whether that work was done."
    ]))
)

export const warnOfRemoveAll = warnOfDeadLetters(
  0,
  ({ all, workflowCalls }) => String(join([
    `This removes ${plural(all.total, "dead letter")}. By message: ${all}.`,
    workflowCalls > 0 &&
    `That includes ${plural(workflowCalls, "call")} by workflows. Each fails in the execution that waits ` +
      "for it, which can start that execution's compensations."
  ]))
)

/** A brief search says nothing, because the log of a script must not keep the ids that are being erased. */
export const warnOfPurge = (
  { definition, prefix }: { readonly definition: string; readonly prefix: Tuple.Tuple }
): Search =>
  search(Effect.fnUntraced(function*(onProgress, isBrief) {
    if (isBrief) return undefined
    const readPage = Effect.fnUntraced(function*(limit: number, start: string | undefined) {
      const tx = yield* CurrentAttempt
      const root = serversPrefix(tx.prefix)
      const range = Cursor.narrow(tuidRange({ prefix }, Tuple.pack([definition], root)), root, start)
      const { addresses, next } = yield* scanAddresses(tx, range, { prefix }, limit)
      return { items: addresses, cursor: next && Cursor.encode(next, root) }
    })
    const examples = new Examples()
    const servers = examineAll(ROWS_AT_A_TIME, readPage, onProgress)
    const count = yield* Stream.runCount(Stream.tap(servers, ({ tuid }) => Effect.sync(() => examples.add(tuid))))
    return count === 0 ? undefined : `This deletes ${plural(count, "server")}${examples.format()}. ` +
      "It also erases what killed servers with this prefix have left."
  }))
