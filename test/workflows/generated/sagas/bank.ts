/** The server that generated sagas call, and their mailbox. Each execution has a server of its own. */
import { Effect, Exit, Layer, Schema } from "effect"
import { DgenServer, DurableMailbox } from "effect-dgen"
import { counterOf, increment } from "./counters.ts"
import { Declined, MESSAGES } from "./provider.ts"
import type { World } from "./workflows.ts"

/** A bill's name is `bill` and its number in the mailbox. */
export const Bills = DurableMailbox.make("bills", { payload: Schema.String, idempotencyKey: (bill) => bill })

/** The name of a node, and the bill that it pays. */
const Names = Schema.NonEmptyArray(Schema.String)

const Payment = { payload: Names, error: Declined }

/** `Pay` books at once, `Hold` when a timer finds that its caller still waits, and `Charge` asks the provider from the lock. */
export class Bank extends DgenServer.Service<Bank>()("Bank", {
  hosted: true,
  tuid: Schema.Tuple([Schema.String]),
  state: Schema.Null,
  messages: {
    Pay: DgenServer.call(Payment),
    Hold: DgenServer.call(Payment),
    Charge: DgenServer.call({ ...Payment, locks: true }),
    Refund: DgenServer.call({ payload: Schema.String }),
    Release: DgenServer.cast({ payload: { names: Names, from: DgenServer.From } })
  }
}) {}

const book = (execution: string, names: ReadonlyArray<string>) =>
  Effect.forEach(names, (name) => increment(counterOf(execution, name)))

const [done, silent] = [DgenServer.reply(undefined, null), DgenServer.noReply(null)]

export const bankHost = ({ isDead, nextAnswer, onCall, process, provider }: World["Service"]) => {
  /** A pure handler has no effect if it throws, so all failures are alike. */
  const answerOf = (execution: string, label: string) => {
    const answer = nextAnswer(execution, label)
    if (answer in MESSAGES) throw new TypeError(MESSAGES.broken)
    return answer
  }
  const behaviour = Bank.behaviour({
    init: Effect.succeed(null),
    handlers: {
      Pay: (names, _, { tuid: [execution] }) =>
        answerOf(execution, `send ${names[0]}`) === "declined"
          ? Effect.fail(new Declined())
          : Effect.as(book(execution, names), done),
      Hold: Effect.fnUntraced(function*(names, _, { from, tuid: [execution] }) {
        const answer = answerOf(execution, `send ${names[0]}`)
        if (answer === "declined") return yield* new Declined()
        yield* Bank.castLaterSelfTx("Release", { names, from }, { delay: answer === "slow" ? 1_600 : 100 })
        return silent
      }),
      Release: Effect.fnUntraced(function*({ from, names }, _, { tuid: [execution] }) {
        if (yield* Bank.replyTo(from, Exit.void)) yield* book(execution, names)
        return silent
      }),
      Charge: () => DgenServer.lock(null),
      Refund: (name, _, { tuid: [execution] }) => {
        answerOf(execution, `undo ${name}`)
        return Effect.as(book(execution, [`undo ${name}`]), done)
      }
    }
  })
  const Locked = Bank.layerLocked({
    Charge: Effect.fnUntraced(function*([name], _, { id: key, tuid: [execution] }) {
      if (isDead()) return yield* Effect.never
      const scripted = nextAnswer(execution, `send ${name}`)
      // A provider does not refuse a key that it has accepted, as it would if a script's refusal followed an outage.
      const answer = scripted === "declined" && provider.countApplied(execution, name) > 0 ? "ok" : scripted
      yield* onCall
      yield* Effect.catchIf(
        provider.send({ execution, name, key, answer, process }),
        (error) => !(error instanceof Declined),
        Effect.die
      ) as Effect.Effect<number, Declined>
      return done
    })
  })
  return Layer.provide(Bank.layerHost(behaviour, { lockTimeout: "5 seconds", deadLetterThreshold: 1 }), Locked)
}
