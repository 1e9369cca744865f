/**
 * A chat room. Its messages are a list of structs with an `id`, so each message is stored under its own key. Adding a
 * message writes the same amount of data whether the room has ten messages or ten thousand.
 */
import { Console, Effect, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { temporaryTenant } from "./temporaryStore.ts"

const Message = Schema.Struct({ id: Schema.String, author: Schema.String, text: Schema.String })

class NotAuthor extends Schema.TaggedError<NotAuthor>()("NotAuthor", { id: Schema.String }) {}

class Room extends DgenServer.Service<Room>()("Room", {
  state: Schema.Struct({ topic: Schema.String, messages: Schema.Array(Message) }),
  messages: {
    Say: DgenServer.call({ payload: { author: Schema.String, text: Schema.String }, success: Schema.String }),
    Edit: DgenServer.call({
      payload: { id: Schema.String, author: Schema.String, text: Schema.String },
      error: NotAuthor
    }),
    Pin: DgenServer.cast({ payload: { id: Schema.String } }),
    Read: DgenServer.call({ success: Schema.Array(Message) })
  },
  actions: { Notify: { text: Schema.String } }
}) {}

const behaviour = Room.behaviour({
  init: Effect.succeed({ topic: "lunch", messages: [] }),
  handlers: {
    Say: ({ author, text }, state) => {
      const id = `m${state.messages.length + 1}`
      const messages = [...state.messages, { id, author, text }]
      return DgenServer.reply(id, { ...state, messages }, [Room.action("Notify", { text: `${author}: ${text}` })])
    },
    Edit: Effect.fnUntraced(function*({ author, id, text }, state) {
      const found = state.messages.find((message) => message.id === id)
      if (found?.author !== author) return yield* new NotAuthor({ id })
      const messages = state.messages.map((message) => message === found ? { ...found, text } : message)
      return DgenServer.reply(undefined, { ...state, messages })
    }),
    // Moving an item to the front writes only that item's position.
    Pin: ({ id }, state) => {
      const pinned = state.messages.filter((message) => message.id === id)
      return DgenServer.noReply({
        ...state,
        messages: [...pinned, ...state.messages.filter((message) => message.id !== id)]
      })
    },
    Read: (_, state) => DgenServer.reply(state.messages, state)
  }
})

const RoomActions = Room.layerActions({ Notify: ({ text }) => Console.log(`  notification: ${text}`) })

const program = Effect.gen(function*() {
  // The tuid selects the room. Each room has its own state and queue.
  const room = yield* Room.start(behaviour, { tuid: ["room", "lunch"] })
  const first = yield* room.call("Say", { author: "ada", text: "soup?" })
  const second = yield* room.call("Say", { author: "bob", text: "pizza!" })
  yield* room.call("Edit", { id: first, author: "ada", text: "soup or salad?" })
  const error = yield* Effect.flip(room.call("Edit", { id: second, author: "ada", text: "salad!" }))
  yield* Console.log(`ada edits bob's message: ${error._tag}`)
  yield* room.cast("Pin", { id: second })
  for (const { author, id, text } of yield* room.call("Read")) yield* Console.log(`${id} ${author}: ${text}`)
})

await Effect.runPromise(program.pipe(
  Effect.scoped,
  Effect.provide(RoomActions),
  Effect.provide(temporaryTenant("chat"))
))
