/** A worker process. It hosts the conversations, and runs the model and the tools. Any number can run at once. */
import { NodeRuntime } from "@effect/platform-node"
import { Effect, Layer, Stream } from "effect"
import { Tenant } from "effect-dgen"
import { Chat, chat, Llm, MAX_TOKENS } from "./chat.ts"
import { generate, requestedTool } from "./model.ts"
import { TenantLive } from "./store.ts"

const LlmWorker = Llm.layerWorker(Effect.fnUntraced(function*(job) {
  const { prompt, tuid } = job.data
  let { sent } = job.data
  // Each token commits together with the job's progress, and only while this worker has the lease. After a crash, the
  // next worker therefore continues with exactly the next token.
  const send = (text: string) =>
    Tenant.transact(
      Effect.all([Llm.update(job, { ...job.data, sent: ++sent }), Chat.emitTx({ kind: "token", text }, { tuid })])
    )
  yield* Stream.runForEach(Stream.take(generate(prompt, sent), MAX_TOKENS - sent), send)
  return { ...job.data, sent, tool: requestedTool(prompt) }
}))

const Tools = Chat.layerActions({ RunTool: (tool) => Effect.succeed(`Done: ${tool}`) })

const Worker = Layer.merge(Chat.layerHost(chat).pipe(Layer.provide(Tools)), LlmWorker)

NodeRuntime.runMain(Layer.launch(Worker.pipe(Layer.provide(TenantLive))))
