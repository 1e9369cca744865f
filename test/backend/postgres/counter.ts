/** Fixture: a counter that needs no host. */
import { Effect, Schema } from "effect"
import { DgenServer } from "effect-dgen"

const messages = { Increment: DgenServer.call({ transactional: true }) }

export class Counter extends DgenServer.Service<Counter>()("Counter", { hosted: true, state: Schema.Int, messages }) {}

export const tuid = ["one"]

export const increment = Counter.behaviour({
  init: Effect.succeed(0),
  handlers: { Increment: (_, count) => DgenServer.reply(undefined, count + 1) }
}).callTx("Increment", undefined, { tuid })
