// What executions have left to settle by hand: the card of one execution, and the list of all.
import { AdminText, wordsOf } from "../../adminText.tsx"
import { useOperation } from "../../api.ts"
import { Badge, Card, Fact, Facts, Pager, RelativeTime, Table } from "../../components.tsx"
import { executionName, titleOf } from "../../executionName.ts"
import { jobUrl } from "../../links.tsx"
import { MutationButton } from "../../mutationButton.tsx"
import { type Route, routeUrl } from "../../route.ts"
import { withWarning } from "../../warning.tsx"
import { changing, type ExecutionPage } from "./shared.ts"

type Unsettled = ExecutionPage["unsettled"] & {}

const REQUEST_COLUMNS = [{ title: "Request" }, { title: "Key" }, { title: "Key of its compensation" }]
const WORK_COLUMNS = [{ title: "Unfinished work" }, { title: "Id" }, { title: "Status" }, { title: "Shared" }]

const WARNING =
  "This undoes nothing. It clears the problem, forbids a retry, and lets the retention remove the steps " +
  "and keys."

const describeSharing = ({ isShared, kind }: Unsettled["unfinished"][number]): string => {
  if (isShared) return "yes, so do not end it"
  return kind === "detached" ? "unknown, because it is detached" : "no"
}

const UnfinishedWork = ({ rows }: { readonly rows: Unsettled["unfinished"] }) => (
  <Table
    label="Unfinished work"
    columns={WORK_COLUMNS}
    empty=""
    rows={rows.map((work) => {
      const { id, kind, name, status } = work
      const url = kind === "element"
        ? jobUrl({ type: name, id })
        : routeUrl("execution", { workflow: name, id })
      return {
        key: `${name} ${id}`,
        cells: [`${kind} ${name}`, <a class="mono" href={url}>{executionName(work)}</a>, status, describeSharing(work)]
      }
    })}
  />
)

export const UnsettledCard = ({ data, data: { isTerminated, now }, unsettled }: {
  readonly data: ExecutionPage
  readonly unsettled: Unsettled
}) => {
  const { cutOff, givenUp, isReady, omitted, requests, settledAt, unfinished } = unsettled
  const progress = wordsOf(unsettled, "progress")
  const settle = (
    <MutationButton
      tone={isReady ? "primary" : "danger"}
      verb={isReady ? "Settle" : "Settle early"}
      question={`Have you settled ${titleOf(data)} by hand?`}
      {...changing(data, "Settled", { operation: "workflows.settle", force: !isReady })}
    >
      {isReady
        ? WARNING
        : (
          <>
            It is too early, because{" "}
            <AdminText text={progress} />. Go on only if the rest can neither charge, refund nor ship. {WARNING}
          </>
        )}
    </MutationButton>
  )
  return (
    <Card title="Settle by hand" actions={settledAt === undefined && settle}>
      <Facts>
        {isTerminated && <Fact name="Terminated" wide>An operator has terminated this execution.</Fact>}
        {givenUp.length > 0 && <Fact name="Given up" wide>{givenUp.join(", and ")}</Fact>}
        {cutOff.map(({ text }) => <Fact key={text} name="Cut off" wide>{text}</Fact>)}
        {omitted > 0 && <Fact name="Not shown" wide>{omitted} more, which the log of the execution's end names</Fact>}
        {settledAt === undefined
          ? (
            <>
              <Fact name="Progress" wide>
                <Badge tone={isReady ? "good" : "warn"}>{isReady ? "ready" : "wait"}</Badge>{" "}
                <AdminText text={progress} />
              </Fact>
              <Fact name="Not seen" wide>
                jobs, messages, executions of startTx, removed children, and what a step in progress has started
              </Fact>
            </>
          )
          : (
            <Fact name="Settled">
              <RelativeTime at={settledAt} now={now} />
            </Fact>
          )}
        <Fact name="What to do" wide>
          <AdminText text={wordsOf(unsettled, "advice")} />
        </Fact>
      </Facts>
      <Table
        label="Requests that were not undone"
        columns={REQUEST_COLUMNS}
        empty="No compensable request is left to undo."
        rows={requests.map(({ compensationKey, key, name }) => ({
          key,
          cells: [name, <span class="mono">{key}</span>, <span class="mono">{compensationKey}</span>]
        }))}
      />
      {unfinished.length > 0 && <UnfinishedWork rows={unfinished} />}
    </Card>
  )
}

const LIST_COLUMNS = [
  { title: "Execution" },
  { title: "Status" },
  { title: "To settle" },
  { title: "Listed", alignEnd: true }
]

/** The unsettled executions, of one workflow if the page has selected one. It is hidden while there are none. */
export const UnsettledExecutions = ({ params }: { readonly params: Route["params"] }) => {
  const { unsettled: cursor, workflow } = params
  const { data } = useOperation("workflows.unsettled", { workflow, cursor, limit: 10 })
  const url = (unsettled: string | undefined) => routeUrl("workflows", { ...params, unsettled })
  if (data === undefined || (data.items.length === 0 && cursor === undefined && data.cursor === undefined)) return null
  const settleAll = workflow !== undefined && (
    <MutationButton
      tone="danger"
      verb="Settle all"
      question={`Have you settled all listed executions of ${workflow} by hand?`}
      {...withWarning({ operation: "workflows.settleAll", workflow, listedBefore: new Date(data.now).toJSON() })}
      reportPrefix={`${workflow}: `}
    >
      {WARNING} It covers all pages of the list, and skips an execution whose work is unfinished.
    </MutationButton>
  )
  return (
    <Card title="Left to settle" pageKey={cursor ?? ""} actions={settleAll}>
      <Table
        label="Unsettled executions"
        columns={LIST_COLUMNS}
        empty="No further executions."
        rows={data.items.map((row) => ({
          key: `${row.id} ${row.workflow}`,
          cells: [
            <a class="mono" href={routeUrl("execution", { workflow: row.workflow, id: row.id })}>
              {row.workflow} {executionName(row)}
            </a>,
            row.status,
            row.summary,
            <RelativeTime at={row.listedAt} now={data.now} />
          ]
        }))}
      />
      <Pager listName="unsettled executions" first={cursor && url(undefined)} next={data.cursor && url(data.cursor)} />
    </Card>
  )
}
