/** Helpers for the suites of mailboxes. They address the execution 1 of `Flow`. */
import { Effect, Schema } from "effect"
import { DurableMailbox } from "effect-dgen"
import { until } from "../../support/until.ts"
import { detailOf, Flow } from "../observe.ts"

const define = (name: string) => DurableMailbox.make(name, { payload: Schema.String, idempotencyKey: (text) => text })

export const [Inbox, Control] = [define("inbox"), define("control")]

/** Another version of `Inbox`, which cannot decode its values. */
export const Numbers = DurableMailbox.make("inbox", { payload: Schema.Int, idempotencyKey: String })

export const take = DurableMailbox.take(Inbox)

export const close = DurableMailbox.close(Inbox)

export const to = <A>(value: A, workflow = Flow) => ({ workflow, key: "1", value })

/** Sends the values one after another, and returns the result or the refusal of each. */
export const send = (values: string, mailbox = Inbox, workflow = Flow) =>
  Effect.forEach(values.split(" "), (value) =>
    DurableMailbox.send(mailbox, to(value, workflow)).pipe(
      Effect.catchTag("SendRefused", ({ reason }) => Effect.succeed(reason))
    ))

export const untilTaken = (count: number) =>
  until(detailOf(), ({ mailboxes }) => mailboxes.some(({ name, taken }) => name === "inbox" && taken === count))

export const untilEnded = (workflow = Flow) =>
  until(detailOf(1, workflow), ({ status }) => ["succeeded", "failed", "interrupted"].includes(status))

/** Waits for the execution's end, and returns its listed values, such as "inbox 2 to 3". */
export const listedAtEnd = (workflow = Flow) =>
  Effect.map(
    untilEnded(workflow),
    ({ unsettled }) =>
      (unsettled?.cutOff ?? []).flatMap(({ text }) =>
        /mailbox "(.*)" with the numbers ([^,]*)/.exec(text)?.slice(1).join(" ") ?? []
      )
  )
