/** The same work as in `features.ts`, with `send` and `recv`, and with a partitioned queue. Messages pass the same schema. */
import { DBOS } from "@dbos-inc/dbos-sdk"
import { Schema } from "effect"
import { randomUUID } from "node:crypto"
import { once } from "node:events"
import { launch, POLL_MILLIS } from "../workflows/dbos.ts"
import { progress } from "./application.ts"
import { type Engine, Message } from "./features.ts"

const QUEUE = "turns"

const [encode, decode] = [Schema.encodeSync(Message), Schema.decodeUnknownSync(Message)]

const conversation = DBOS.registerWorkflow(async (id: string) => {
  for (let received = 0;; received++) {
    progress.emit(`${id} ${received}`)
    if (decode(await DBOS.recv("messages", 3_600)).items.length === 0) return void progress.emit(id)
  }
}, { name: "conversation" })

const step = DBOS.registerStep(async () => {}, { name: "step" })

const turn = DBOS.registerWorkflow(async (id: string) => {
  await step()
  progress.emit(id)
}, { name: "turn" })

const send: Engine["send"] = (to, items) => {
  const id = randomUUID()
  return DBOS.send(to, encode({ id, items }), "messages", id)
}

/** `getResult` would poll once a second. */
const untilEnd = (id: string, cause: () => Promise<unknown>) => Promise.all([once(progress, id), cause()])

export const makeDbos = (url: string): Engine => ({
  // DBOS runs only in its own turn, and its queue only where needed, because their polls would count for other operations.
  open: async ({ hasQueue }) => {
    await launch(url, { listenQueues: hasQueue ? [QUEUE] : [] })
    await DBOS.registerQueue(QUEUE, { partitionConcurrency: 1, minPollingIntervalMs: POLL_MILLIS })
    return { [Symbol.asyncDispose]: () => DBOS.shutdown({ workflowCompletionTimeoutMS: 30_000 }) }
  },
  beginConversation: (id) => DBOS.startWorkflow(conversation, { workflowID: id })(id),
  send,
  endConversation: (id) => untilEnd(id, () => send(id, [])),
  runInTurn: (queuePartitionKey) => {
    const id = randomUUID()
    return untilEnd(id, () => DBOS.startWorkflow(turn, { queueName: QUEUE, enqueueOptions: { queuePartitionKey } })(id))
  }
})
