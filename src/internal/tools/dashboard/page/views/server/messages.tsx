// The queue and the dead letters on a server's dashboard page. With their buttons, an operator retries or skips a
// message that blocks the queue, and requeues dead letters after a fix.
import {
  DEAD_CALL_ADVICE,
  DEAD_CAST_ADVICE,
  describeCallerFate,
  WORKFLOW_CALL_FAILS
} from "../../../../admin/display/deadCalls.ts"
import type { ServerPage } from "../../../queries/server.ts"
import { Badge, Count, Countdown, Disclosure, RelativeTime, StoredText, Table } from "../../components.tsx"
import { absoluteTime, storedValue } from "../../format.ts"
import { ACTIONS_COLUMN, MutationButton } from "../../mutationButton.tsx"
import { ErrorLine } from "../../problems.tsx"
import { withWarning } from "../../warning.tsx"
import { addressOf, ListCard, type SectionProps, ServerName, serverName } from "./shared.tsx"

export type Message = ServerPage["queue"]["items"][number]

const nameOf = (message: Message): string => message.tag ?? "unreadable message"

export const Payload = ({ message }: { readonly message: Message }) => (
  <Disclosure title={nameOf(message)} label={`Payload of ${nameOf(message)}`} text={storedValue(message.payload)} />
)

const REPEAT = "It has the idempotency key of an earlier message, and the server handles only one of them."

/** The part of a dialog that tells a message from the others with its tag. */
const WhichMessage = ({ message }: { readonly message: Message }) => {
  const { id, idempotencyKey, isRepeat, payload, sentAt } = message
  const hasPayload = payload._tag !== "Shown" || (payload.value ?? null) !== null
  return (
    <div class="fields" role="group" aria-label="Message">
      <p class="muted">
        {sentAt === undefined ? "It has" : `It was sent on ${absoluteTime(sentAt)}, and has`} the id <code>{id}</code>
        {idempotencyKey !== undefined && [" and the idempotency key ", <code key="key">{idempotencyKey}</code>]}.{" "}
        {isRepeat && REPEAT}
      </p>
      {hasPayload && <StoredText label="Payload" text={storedValue(payload)} />}
    </div>
  )
}

export const MessageButtons = ({ data, isFailing = false, message }: {
  readonly data: ServerPage
  readonly message: Message
  readonly isFailing?: boolean
}) => {
  const body = { ...addressOf(data), id: message.id }
  const shared = {
    large: isFailing,
    object: isFailing ? `the failing ${nameOf(message)}` : nameOf(message),
    subject: <WhichMessage message={message} />
  }
  const subject = (
    <>
      <code>{nameOf(message)}</code> of <ServerName data={data} />
    </>
  )
  const name = `${nameOf(message)} of ${serverName(data)}`
  const isLocked = message.id === data.server.lock?.token
  const handler = isLocked
    ? " Its locked handler has started and will be interrupted, which undoes no side effect."
    : ""
  return (
    <>
      {isFailing && (
        <MutationButton
          {...shared}
          tone="primary"
          verb="Retry now"
          question={`Retry ${name} now?`}
          body={{ ...body, operation: "messages.retry" }}
        >
          {subject} will be handled again without waiting for its next retry.
        </MutationButton>
      )}
      <MutationButton
        {...shared}
        verb="Dead-letter"
        question={`Dead-letter ${name}?`}
        successText={`Dead-lettered ${name}.`}
        body={{ ...body, operation: "messages.deadLetter" }}
      >
        {subject}{" "}
        will move to the dead letters, from where you can requeue it. The messages behind it will be handled without
        it.{handler} {describeCallerFate(message, "deadLetter")}
      </MutationButton>
      <MutationButton
        {...shared}
        tone="danger"
        verb="Remove"
        question={`Remove ${name}?`}
        successText={`Removed ${name}.`}
        body={{ ...body, operation: "messages.remove" }}
      >
        {subject} will be permanently deleted{isLocked ? "" : " without being handled"}.{handler}{" "}
        {describeCallerFate(message, "remove")}
      </MutationButton>
    </>
  )
}

export const Queue = (props: SectionProps) => {
  const { data } = props
  const locked = data.server.lockedMessage
  return (
    <ListCard
      {...props}
      list="queue"
      title="Queue"
      total={data.server.queueLength}
      isEmpty={data.queue.items.length === 0 && locked === undefined}
      empty="The queue is empty."
    >
      {locked && (
        <div class="locked">
          <Badge tone="busy">locked message</Badge>
          <Payload message={locked} />
          <span class="actions">
            <MessageButtons data={data} message={locked} />
          </span>
        </div>
      )}
      <Table
        label="Queue"
        empty="No other messages."
        columns={[
          { title: "Message", grows: true },
          { title: "Failed attempts", alignEnd: true },
          { title: "Sent", alignEnd: true },
          { title: "Expires", alignEnd: true },
          ACTIONS_COLUMN
        ]}
        rows={data.queue.items.map((message) => ({
          key: message.id,
          cells: [
            <div key="message">
              {message.isRepeat && (
                <span title={REPEAT}>
                  <Badge tone="warn">sent again, handled once</Badge>
                </span>
              )}
              <Payload message={message} />
            </div>,
            <Count key="attempts" value={message.attempts} tone="bad" />,
            <RelativeTime key="at" at={message.sentAt} now={data.now} />,
            <Countdown key="expires" at={message.expiresAt} now={data.now} />,
            <span key="actions" class="actions end">
              <MessageButtons data={data} message={message} />
            </span>
          ]
        }))}
      />
    </ListCard>
  )
}

export const AllDeadLettersButtons = ({ data }: { readonly data: ServerPage }) => (
  <>
    <MutationButton
      verb="Requeue all"
      question={`Requeue the dead letters of ${serverName(data)}?`}
      {...withWarning({ operation: "deadLetters.requeueAll", ...addressOf(data) })}
    >
      The present dead letters of <ServerName data={data} />{" "}
      will move to the end of the queue, with no failed attempts. Calls are not requeued, and remain dead letters,
      except those of workflows that can be repeated safely. {DEAD_CALL_ADVICE}
    </MutationButton>
    <MutationButton
      tone="danger"
      verb="Remove all"
      question={`Remove the dead letters of ${serverName(data)}?`}
      {...withWarning({ operation: "deadLetters.removeAll", ...addressOf(data) })}
    >
      The present dead letters of <ServerName data={data} /> will be permanently deleted. {DEAD_CALL_ADVICE}
    </MutationButton>
  </>
)

const DeadLetterButtons = ({ data, letter }: {
  readonly data: ServerPage
  readonly letter: ServerPage["dead"]["items"][number]
}) => {
  const body = { ...addressOf(data), id: letter.id }
  const name = `the dead letter ${nameOf(letter)} of ${serverName(data)}`
  const advice = letter.isCall && !letter.isFromWorkflow ? DEAD_CALL_ADVICE : letter.mayHaveActed && DEAD_CAST_ADVICE
  return (
    <>
      <MutationButton
        verb="Requeue"
        object={nameOf(letter)}
        subject={<WhichMessage message={letter} />}
        question={`Requeue ${name}?`}
        successText={`Requeued ${name}.`}
        body={{ ...body, operation: "deadLetters.requeue" }}
      >
        <code>{nameOf(letter)}</code> will move to the end of the queue, with no failed attempts. {advice}
      </MutationButton>
      <MutationButton
        tone="danger"
        verb="Remove"
        object={nameOf(letter)}
        subject={<WhichMessage message={letter} />}
        question={`Remove ${name}?`}
        successText={`Removed ${name}.`}
        body={{ ...body, operation: "deadLetters.remove" }}
      >
        <code>{nameOf(letter)}</code> will be permanently deleted. {letter.isFromWorkflow && WORKFLOW_CALL_FAILS}{" "}
        {advice}
      </MutationButton>
    </>
  )
}

export const DeadLetters = (props: SectionProps) => {
  const { data } = props
  return (
    <ListCard
      {...props}
      list="dead"
      title="Dead letters"
      total={data.server.deadLetters}
      empty="No dead letters."
      actions={data.server.deadLetters > 1 ? <AllDeadLettersButtons data={data} /> : undefined}
    >
      <Table
        label="Dead letters"
        empty="No dead letters."
        columns={[
          { title: "Message and cause", grows: true },
          { title: "Failed attempts", alignEnd: true },
          { title: "Dead-lettered", alignEnd: true },
          ACTIONS_COLUMN
        ]}
        rows={data.dead.items.map((letter) => ({
          key: letter.id,
          cells: [
            <div key="message">
              {letter.isCall && <Badge tone="warn">call</Badge>}
              <Payload message={letter} />
              <ErrorLine label="Cause" text={letter.cause} />
            </div>,
            <Count key="attempts" value={letter.attempts} />,
            <RelativeTime key="at" at={letter.deadLetteredAt} now={data.now} />,
            <span key="actions" class="actions end">
              <DeadLetterButtons data={data} letter={letter} />
            </span>
          ]
        }))}
      />
    </ListCard>
  )
}
