/** Shows an operator the mailboxes of an execution, and a wait that no value can end. All reads are bounded snapshot reads. */
import * as Effect from "effect/Effect"
import { formatElement } from "../../../base/diagnostics/formatElement.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { closureOf, readSent, readTaken } from "../../../workflows/storage/mailboxes.ts"
import { publish } from "../display/publish.ts"
import { command, say } from "../display/wording.ts"
import { type Reader, readStored, type StepRow } from "./steps.ts"

const MAX_MAILBOXES = 100

/**
 * A `DurableMailbox` of an execution. Its values are the steps `DurableMailbox/<name>/<number>`, numbered from 1.
 *
 * @stability unstable
 */
export interface MailboxRow {
  readonly name: string
  /** The number of values that were stored. */
  readonly sent: number
  /** The number of those values that `take` or `close` has returned. */
  readonly taken: number
  readonly isClosed: boolean
}

const isClosed = (reader: Reader, mailbox: string): Effect.Effect<boolean> =>
  Effect.map(readStored(reader, "history", closureOf(mailbox)), (closure) => closure !== undefined)

/** Returns the mailboxes that have got a value, or for which the execution waits. */
export const readMailboxes = Effect.fnUntraced(function*(
  reader: Reader,
  waits: ReadonlyArray<StepRow>
): Effect.fn.Return<ReadonlyArray<MailboxRow>> {
  const { address, tx } = reader
  const sent = yield* readSent(tx, address, MAX_MAILBOXES)
  const names = [...new Set([...sent.keys(), ...waits.flatMap(({ mailbox }) => mailbox?.name ?? [])])]
  return yield* allReads(
    names.slice(0, MAX_MAILBOXES).map((name) =>
      Effect.map(
        allReads([readTaken(tx, address, name), isClosed(reader, name)]),
        ([taken, isClosed]) => ({ name, sent: sent.get(name) ?? 0, taken, isClosed })
      )
    )
  )
})

export const readClosedProblem = (
  reader: Reader,
  wait: StepRow
): Effect.Effect<{ readonly kind: "closedMailbox"; readonly message: string } | undefined> => {
  const mailbox = wait.mailbox?.name
  if (mailbox === undefined) return Effect.undefined
  const message = say`The execution waits for a value of the mailbox ${formatElement(mailbox)}, which it has closed, so
    none can arrive. Take nothing after the close. If nothing else ends the wait, end the execution with
    ${command("workflows.interrupt")}.`
  return Effect.map(isClosed(reader, mailbox), (is) => is ? publish({ kind: "closedMailbox", message }) : undefined)
}

export const formatMailbox = ({ isClosed, name, sent, taken }: MailboxRow): string =>
  `${formatElement(name)}: ${sent} sent, ${taken} taken${isClosed ? ", closed" : ""}`
