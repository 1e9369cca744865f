// The executions that wait for a server's reply, and where the message of such a call is.
import { CALL_WAITS } from "../../../../admin/display/callWaits.ts"
import { summarizeError } from "../../../../admin/display/errorSummary.ts"
import { type Row, useOperation } from "../../api.ts"
import { Badge, Card, Loaded, Pager, RelativeTime, Table } from "../../components.tsx"
import { boundedCount } from "../../format.ts"
import { routeUrl } from "../../route.ts"
import { ExecutionLink, StatusBadges } from "../workflows.tsx"
import { addressOf, type SectionProps } from "./shared.tsx"

type Call = Row<"workflows.callers">["call"]

const MAX_CALLERS = 10

const COLUMNS = [
  { title: "Execution" },
  { title: "Status" },
  { title: "Message" },
  { title: "Where it is" },
  { title: "Sent", alignEnd: true }
]

/** Leads to the server's list of dead letters, which then begins with that of the call. */
export const deadLetterUrl = ({ deadLetter, definition, tuid }: Call): string =>
  routeUrl("server", { definition, tuid: tuid.text, dead: deadLetter?.cursor, show: "dead" })

export const CallState = ({ call, call: { deadLetter, waitsFor } }: { readonly call: Call }) => {
  if (waitsFor === undefined) return null
  if (waitsFor !== "requeue") {
    return <Badge tone={waitsFor === "nothing" ? "bad" : "busy"}>{CALL_WAITS[waitsFor]}</Badge>
  }
  return (
    <>
      <a class="badge bad dead-call" href={deadLetterUrl(call)}>{CALL_WAITS[waitsFor]}</a>{" "}
      {deadLetter && <span class="mono cause" title={deadLetter.cause}>{summarizeError(deadLetter.cause)}</span>}
    </>
  )
}

export const Callers = ({ data, params }: SectionProps) => {
  const cursor = params["callers"]
  const polled = useOperation("workflows.callers", { ...addressOf(data), cursor, limit: MAX_CALLERS })
  const url = (callers: string | undefined) => routeUrl("server", { ...params, callers })
  return (
    <Card title="Waiting executions" pageKey={cursor ?? ""} note={boundedCount(data.server.workflowCalls)}>
      <Loaded polled={polled}>
        {({ cursor: next, items, now }) => (
          <>
            <Table
              label="Waiting executions"
              empty="None on this page."
              columns={COLUMNS}
              rows={items.map((row, index) => ({
                key: String(index),
                cells: [
                  <ExecutionLink key="execution" execution={row} />,
                  <StatusBadges key="status" row={row} />,
                  <span key="message" class="mono" title={row.call.name}>{row.call.tag}</span>,
                  <CallState key="state" call={row.call} />,
                  <RelativeTime key="sent" at={row.sentAt} now={now} />
                ]
              }))}
            />
            <Pager listName="waiting executions" first={cursor && url(undefined)} next={next && url(next)} />
          </>
        )}
      </Loaded>
    </Card>
  )
}
