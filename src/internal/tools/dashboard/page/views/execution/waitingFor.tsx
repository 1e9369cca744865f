// Answers "why is this execution not done?" at the top of its page, with a link to each thing that it waits for.
import type { ComponentChildren } from "preact"
import { AdminText, wordsOf } from "../../adminText.tsx"
import { Badge, Card, Count, Fact, Facts, RelativeTime, Table } from "../../components.tsx"
import { exact } from "../../format.ts"
import { jobUrl, ServerLink } from "../../links.tsx"
import { type Route, routeUrl } from "../../route.ts"
import { CallState } from "../server/callers.tsx"
import { ExecutionLink, StatusBadges } from "../workflows.tsx"
import type { ExecutionPage, Step } from "./shared.ts"

/** A fan-out can wait for thousands of children, which have their own card. */
const MAX_WAITS = 5

interface Props {
  readonly data: ExecutionPage
  readonly params: Route["params"]
}

/** Returns the title and the description of a wait. */
const describe = (wait: Step, params: Route["params"]): readonly [string, ComponentChildren] => {
  const { call, childId: id, childIdempotencyKey: idempotencyKey, childStatus: status, kind, mailbox, name } = wait
  if (call !== undefined) {
    return [
      "Server",
      <>
        The reply of <ServerLink definition={call.definition} tuid={call.tuid.text} /> to{" "}
        <span class="mono">{call.tag}</span>
      </>
    ]
  }
  if (id !== undefined) {
    return [
      "Child",
      <>
        <ExecutionLink execution={{ workflow: name, id, idempotencyKey }} />{" "}
        {status && <StatusBadges row={{ status, isInterrupting: false }} />}
      </>
    ]
  }
  if (mailbox !== undefined) {
    const url = routeUrl("execution", { ...params, mailbox: mailbox.name })
    return [
      "Mailbox",
      <>
        Value {exact(mailbox.number)} of <a class="mono" href={url}>{mailbox.name}</a>
      </>
    ]
  }
  if (wait.job !== undefined) return ["Job", <a class="mono" href={jobUrl(wait.job)}>{wait.job.type} {wait.job.id}</a>]
  const title = { activity: "Activity", call: "Server", sleep: "Timer" }[kind as string] ?? "Deferred"
  return [title, <span class="mono">{name}</span>]
}

const Wait = ({ wait, ...props }: Props & { readonly wait: Step }) => {
  const [title, description] = describe(wait, props.params)
  return (
    <Fact name={title} wide>
      {description}
      {wait.deadlineAt !== undefined && (
        <span class="muted">
          {wait.kind === "call" ? " times out " : " due "}
          <RelativeTime at={wait.deadlineAt} now={props.data.now} />
        </span>
      )}
      {wait.call && (
        <div class="call-state">
          <CallState call={wait.call} />
        </div>
      )}
    </Fact>
  )
}

const Place = (
  { data: { now, workflow }, place }: Props & { readonly place: (ExecutionPage["queued"] & {})["place"] & {} }
) => {
  const { concurrencyKey: key, holders, inProgress } = place
  const keysUrl = routeUrl("keys", { workflow, concurrencyKey: key.isRedacted ? undefined : key.text })
  return (
    <>
      <Fact name="Place" wide>
        A place of the concurrency key <a class="mono" href={keysUrl}>{key.text}</a>, which has {exact(inProgress)}{" "}
        in progress
        {holders.length === 0 && ". Raise its limit on that page"}
      </Fact>
      {holders.map((holder) => (
        <Fact key={holder.id} name="Held by" wide>
          <ExecutionLink execution={holder} /> <StatusBadges row={holder} />{" "}
          {holder.isParent && <Badge tone="warn">its parent</Badge>}{" "}
          <span class="muted">
            started <RelativeTime at={holder.startedAt} now={now} />
          </span>
        </Fact>
      ))}
    </>
  )
}

/** What needs an operator comes first, so that the limit does not hide it. */
const isStuck = ({ call, childStatus }: Step): boolean => call?.waitsFor === "requeue" || childStatus === "stopped"

export const WaitingFor = (props: Props) => {
  const { activities, queued, waits } = props.data
  const open = [...activities, ...waits].sort((a, b) => Number(isStuck(b)) - Number(isStuck(a)))
  if (open.length === 0 && queued === undefined) return null
  return (
    <Card
      title="Waiting for"
      note={open.length > MAX_WAITS ? `The first ${MAX_WAITS}. The others are below` : undefined}
    >
      <div class="waiting-for">
        <Facts>
          {queued?.place ? <Place {...props} place={queued.place} /> : queued && (
            <Fact name="Queued" wide>
              <AdminText text={wordsOf(queued, "message")} />
            </Fact>
          )}
          {open.slice(0, MAX_WAITS).map((wait, index) => <Wait key={index} {...props} wait={wait} />)}
        </Facts>
      </div>
    </Card>
  )
}

const MAILBOX_COLUMNS = [
  { title: "Mailbox", grows: true },
  { title: "Sent", alignEnd: true },
  { title: "Taken", alignEnd: true },
  { title: "Not taken", alignEnd: true },
  { title: "Status" }
]

export const Mailboxes = ({ data: { mailboxes }, params }: Props) =>
  mailboxes.length === 0 ?
    null :
    (
      <Card title="Mailboxes" note="Their values are in the timeline" pageKey={params["mailbox"] ?? ""}>
        <Table
          label="Mailboxes"
          empty=""
          columns={MAILBOX_COLUMNS}
          rows={mailboxes.map(({ isClosed, name, sent, taken }) => ({
            key: name,
            cells: [
              <span key="name" class="mono">{name}</span>,
              <Count key="sent" value={sent} />,
              <Count key="taken" value={taken} />,
              <Count key="left" value={sent - taken} />,
              <Badge key="status" tone={isClosed ? "plain" : "good"}>{isClosed ? "closed" : "open"}</Badge>
            ]
          }))}
        />
      </Card>
    )
