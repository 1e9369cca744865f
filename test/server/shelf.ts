/** A hosted server that lists the texts of its messages, for the tests of races and of rare ends of a message. */
import { Effect, Fiber, Layer, Schedule, Schema } from "effect"
import { Admin, DgenQueue, DgenServer, Tenant } from "effect-dgen"

export const address = { tuid: ["shelf"] }

/** Lets all processes finish what needs no timer, in virtual time. */
export const settle = Effect.sleep(50)

/** Starts a call, and returns the effect that waits for its reply or for the tag of its error. */
export const begin = <A, E extends { readonly _tag: string }, R>(call: Effect.Effect<A, E, R>) =>
  Effect.forkScoped(Effect.catch(call, ({ _tag }) => Effect.succeed(_tag))).pipe(
    Effect.tap(settle),
    Effect.map((fiber) => ({ outcome: Fiber.join(fiber) }))
  )

export const queued = Effect.map(Tenant.transact(Admin.servers.queue("Shelf", address.tuid)), ({ items }) => items)

/** Applies an operator's change to the first queued message. */
export const operate = (name: "remove" | "deadLetter") =>
  Effect.flatMap(queued, ([first]) => Tenant.transact(Admin.messages[name]("Shelf", address.tuid, first!.id)))

type Texts = ReadonlyArray<string>

interface Limits {
  readonly maxQueueLength?: number
}

/** A text that starts with "crash" crashes its handler until `isFixed` is set. Each side effect takes one second. */
export const makeShelf = (limits: Limits = {}) => {
  const payload = Schema.String
  class Shelf extends DgenServer.Service<Shelf>()("Shelf", {
    ...limits,
    hosted: true,
    state: Schema.Array(payload),
    messages: {
      Put: DgenServer.cast({ payload }),
      Ask: DgenServer.call({ payload, success: payload }),
      Hold: DgenServer.cast({ payload, locks: true }),
      Work: DgenServer.call({ payload, success: payload, locks: true }),
      /** Defers its reply. */
      Wait: DgenServer.call({ success: payload }),
      /** Sends `Put` to its own server. */
      Forward: DgenServer.cast({ payload }),
      Ship: DgenServer.call(),
      Stop: DgenServer.call(),
      Close: DgenServer.cast()
    },
    actions: { Ship: Schema.Null }
  }) {}
  const control = {
    isFixed: false,
    shipped: 0,
    callers: [] as Array<DgenServer.From>,
    deadLetters: [] as Array<unknown>
  }
  const add = (text: string, texts: Texts): Texts => {
    if (text.startsWith("crash") && !control.isFixed) throw new Error(text)
    return [...texts, text]
  }
  const put = (text: string, texts: Texts) => DgenServer.noReply(add(text, texts))
  const ask = (text: string, texts: Texts) => DgenServer.reply(text, add(text, texts))
  const behaviour = Shelf.behaviour({
    init: Effect.succeed([]),
    handlers: {
      Put: put,
      Ask: ask,
      Hold: (_, texts) => DgenServer.lock(texts),
      Work: (_, texts) => DgenServer.lock(texts),
      Wait: (_, texts, { from }) => {
        control.callers.push(from)
        return DgenServer.noReply(texts)
      },
      Forward: (text, texts) => Effect.as(Shelf.castSelfTx("Put", text), DgenServer.noReply(texts)),
      Ship: (_, texts) => DgenServer.reply(undefined, texts, [Shelf.action("Ship", null)]),
      Stop: (_, texts) => DgenServer.stop("asked to", texts),
      Close: () => DgenServer.noReply(DgenServer.terminate)
    }
  })
  const sideEffects = Layer.mergeAll(
    Shelf.layerActions({ Ship: () => Effect.map(Effect.sleep("1 second"), () => void control.shipped++) }),
    Shelf.layerLocked({
      Hold: (text, texts) => Effect.map(Effect.sleep("1 second"), () => put(text, texts)),
      Work: (text, texts) => Effect.map(Effect.sleep("1 second"), () => ask(text, texts))
    }),
    Shelf.layerDeadLetter(({ payload }) => Effect.sync(() => void control.deadLetters.push(payload)))
  )
  /** Runs a host until the scope closes, and returns its own client. */
  const host = Effect.fnUntraced(function*(options: DgenServer.HostOptions = {}) {
    const layer = Shelf.layerHost(behaviour, {
      restart: Schedule.spaced("1 hour"),
      ...options,
      lockTimeout: "5 seconds"
    })
    const context = yield* Effect.tap(Layer.build(Layer.provide(layer, sideEffects)), settle)
    return yield* Effect.provideContext(Shelf.hosted(address), context)
  })
  const client = Shelf.client(address)
  const queue = Shelf.queue(address)
  return {
    Shelf,
    behaviour,
    client,
    control,
    host,
    queue,
    deadLetters: Effect.map(Tenant.transact(DgenQueue.peekDeadLetters(queue)), ({ items }) => items),
    kill: Effect.flatMap(client, ({ kill }) => kill),
    put: (text: string) => Tenant.transact(Shelf.castTx("Put", text, address)),
    texts: Effect.flatMap(client, ({ state }) => Effect.andThen(settle, state))
  }
}

export type Shelf = ReturnType<typeof makeShelf>

/** Runs the host of a version that knows none of the messages. */
export const otherVersion = (options: DgenServer.HostOptions = {}) => {
  const [state, messages] = [Schema.Array(Schema.String), { Other: DgenServer.cast() }]
  class Other extends DgenServer.Service<Other>()("Shelf", { hosted: true, state, messages }) {}
  const behaviour = Other.behaviour({
    init: Effect.succeed([]),
    handlers: { Other: (_, texts) => DgenServer.noReply(texts) }
  })
  return Effect.andThen(Layer.build(Other.layerHost(behaviour, options)), settle)
}
