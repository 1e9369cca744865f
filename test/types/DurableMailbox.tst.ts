import { Effect, Schema } from "effect"
import { type BackendError, DurableMailbox, type Tenant, type Transaction } from "effect-dgen"
import type { DgenPromise } from "effect-dgen/promise"
import { DurableQueue, Workflow, type WorkflowEngine } from "effect/workflow"
import { describe, expect, it } from "tstyche"

const Chat = Workflow.make("Chat", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })
const payload = { id: Schema.String, kind: Schema.String.pipe(Schema.withConstructorDefault(Effect.succeed("text"))) }
const Messages = DurableMailbox.make("messages", { payload, idempotencyKey: ({ id }) => id })

type Message = { readonly id: string; readonly kind: string }

declare const client: DgenPromise.WorkflowClient<{ readonly id: string }, void, never>

describe("DurableMailbox", () => {
  it("take and close return the payload's type, and need a workflow", () => {
    expect(DurableMailbox.take(Messages)).type.toBe<Effect.Effect<Message, never, WorkflowEngine.WorkflowInstance>>()
    expect(DurableMailbox.close(Messages)).type.toBe<
      Effect.Effect<Array<Message>, never, WorkflowEngine.WorkflowInstance>
    >()
  })

  it("a DurableQueue is no mailbox", () => {
    const Queue = DurableQueue.make({ name: "messages", payload, idempotencyKey: ({ id }) => id })
    expect(DurableMailbox.take).type.not.toBeCallableWith(Queue)
    expect(DurableMailbox.close).type.not.toBeCallableWith(Queue)
  })

  it("send and sendTx take the constructor's input, and can be refused", () => {
    const options = { workflow: Chat, key: "a", value: { id: "1" } }
    expect(DurableMailbox.send(Messages, options)).type.toBe<
      Effect.Effect<DurableMailbox.SendResult, DurableMailbox.SendRefused | BackendError.BackendError, Tenant.Tenant>
    >()
    expect(DurableMailbox.sendTx(Messages, options)).type.toBe<
      Effect.Effect<DurableMailbox.SendResult, DurableMailbox.SendRefused, Transaction.Transaction>
    >()
    expect(DurableMailbox.send).type.not.toBeCallableWith(Messages, { ...options, value: { id: 1 } })
  })

  it("the promise client checks the value", () => {
    expect(client.send(Messages, { key: "a", value: { id: "1" } })).type.toBe<Promise<DurableMailbox.SendResult>>()
    expect(client.send).type.not.toBeCallableWith(Messages, { key: "a", value: { id: 1 } })
  })
})
