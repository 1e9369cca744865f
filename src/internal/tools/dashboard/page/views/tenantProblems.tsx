// The first card of the overview: what is wrong in the tenant. It collapses similar rows, so that one cause does not push the
// others out of view, and says how many problems of each kind it leaves out.
import { mostUrgentFirst } from "../../../admin/display/urgency.ts"
import type { ProblemsPage } from "../../queries/overview.ts"
import { AdminText } from "../adminText.tsx"
import { usePolled } from "../api.ts"
import { Card, Countdown, Loaded, RelativeTime } from "../components.tsx"
import { exact, plural } from "../format.ts"
import { describeSubject, jobUrl, SubjectLink, toJobRef } from "../links.tsx"
import { MutationButton } from "../mutationButton.tsx"
import { ErrorLine, ProblemBadge, problemListUrl, Remedy } from "../problems.tsx"
import { routeUrl } from "../route.ts"

/** Number of similar rows that are shown before the others are collapsed. One cause can stop many servers. */
const MAX_SIMILAR = 3

type TenantProblem = ProblemsPage["items"][number]
type Total = ProblemsPage["totals"][number]

/** The problems of one row. The first is the cause of the others. */
type Problems = ReadonlyArray<TenantProblem>

/** The problems of a server share a row, because its page explains each. Any other problem needs a row for its own description. */
const toRows = (items: ProblemsPage["items"]): ReadonlyArray<Problems> =>
  mostUrgentFirst(
    Map.groupBy(items, (item) => item.subject._tag === "Server" ? JSON.stringify(item.subject) : item).values()
  )

const ownerName = ({ owner }: Total): string | undefined => owner && describeSubject(owner).name

/** Rows are similar only if they have the same kinds of problems, so that collapsing them hides no kind. */
const similarityOf = (row: Problems): string =>
  `${row.map(({ _tag }) => _tag).join()} ${describeSubject(row[0]!.subject).owner}`

export const TenantProblems = () => {
  const polled = usePolled<ProblemsPage>("problems")
  const { data } = polled
  const rows = toRows(data?.items ?? [])
  return (
    <Card
      title="Problems"
      note={data && rows.length > 0
        ? (
          <>
            {exact(data.totals.reduce((sum, { count }) => sum + count, 0))}
            {data.hasEndedEarly ? " or more" : ""}, checked <Countdown at={data.at} now={data.now} />
          </>
        )
        : undefined}
      actions={data?.isTruncated
        ? <a class="button plain small" href={routeUrl("servers", { stuck: "1" })}>List all stuck servers</a>
        : undefined}
    >
      <Loaded polled={polled}>
        {(data) =>
          rows.length === 0
            ? (
              <p class="empty good">
                None found{data.isTruncated ? " in the part of the tenant that could be searched" : ""}, checked{" "}
                <Countdown at={data.at} now={data.now} />.
              </p>
            )
            : <Groups data={data} rows={rows} />}
      </Loaded>
    </Card>
  )
}

const Groups = ({ data, rows }: { readonly data: ProblemsPage; readonly rows: ReadonlyArray<Problems> }) => {
  const groups = Array.from(Map.groupBy(rows, similarityOf))
  // What is left out of a kind follows the last group that has this kind.
  const omitted = Map.groupBy(data.totals.filter(({ omitted }) => omitted > 0), (total) => {
    const isOfTotal = ({ _tag, subject }: TenantProblem) =>
      _tag === total._tag && describeSubject(subject).owner === ownerName(total)
    return (groups.findLast(([, [row]]) => row!.some(isOfTotal)) ?? groups.at(-1)!)[0]
  })
  return (
    <div class="problems">
      {groups.map(([key, group]) => <Group key={key} group={group} omitted={omitted.get(key) ?? []} now={data.now} />)}
      {data.hasEndedEarly && (
        <p class="omitted muted">The search has ended before it had read everything, so there may be other problems.</p>
      )}
    </div>
  )
}

const Group = ({ group, now, omitted }: {
  readonly group: ReadonlyArray<Problems>
  readonly omitted: ReadonlyArray<Total>
  readonly now: number
}) => {
  const rows = group.map((problems, index) => {
    const { subject } = problems[0]!
    // The store and a workflow can have several problems of one kind.
    const isRepeatable = subject._tag === "Store" || subject._tag === "Workflow"
    return <Row key={isRepeatable ? index : JSON.stringify(subject)} problems={problems} now={now} />
  })
  return (
    <>
      {rows.slice(0, MAX_SIMILAR)}
      {rows.length <= MAX_SIMILAR ? null : (
        <details class="similar">
          <summary>{plural(rows.length - MAX_SIMILAR, "similar problem")}</summary>
          {rows.slice(MAX_SIMILAR)}
        </details>
      )}
      {omitted.map((total) => <Omitted key={`${total._tag} ${ownerName(total)}`} total={total} />)}
    </>
  )
}

const Omitted = ({ total }: { readonly total: Total }) => {
  const atLeast = total.isAtLeast ? "at least " : ""
  return (
    <p class="omitted">
      <ProblemBadge tag={total._tag} />
      <span class="muted">
        {atLeast}
        {exact(total.omitted)} more{total.owner && ` in ${ownerName(total)}`}.{" "}
        <a href={problemListUrl(total)}>List all{total.isAtLeast ? "" : ` ${exact(total.count)}`}</a>
      </span>
    </p>
  )
}

const Row = ({ now, problems }: { readonly problems: Problems; readonly now: number }) => {
  const problem = problems[0]!
  const { _tag, description, error, job, startedAt, subject } = problem
  return (
    <div class="problem-row">
      <span class="badges">{problems.map(({ _tag }) => <ProblemBadge key={_tag} tag={_tag} />)}</span>
      <div>
        <SubjectLink subject={subject} />{" "}
        <span class="muted">
          <AdminText text={description} />
        </span>
        {_tag === "failingJobs" && job && [" ", <a key="job" href={jobUrl(toJobRef(job))}>Show the failing job</a>]}
        {/* The store has no page that could say what to do. */}
        {subject._tag === "Store" ? <Remedy problem={problem} /> : null}
        {_tag === "droppedCasts" && subject._tag === "Definition" && (
          <DroppedCasts definition={subject.definition} problem={problem} />
        )}
        {error === undefined ? null : <ErrorLine label="Last error" text={error} />}
      </div>
      <span class="muted">{startedAt === undefined ? null : <RelativeTime at={startedAt} now={now} />}</span>
    </div>
  )
}

/** A definition has no page of its own, so its row says what to do, and has the button. */
const DroppedCasts = ({ definition, problem }: { readonly definition: string; readonly problem: TenantProblem }) => (
  <>
    <Remedy problem={problem} />
    <MutationButton
      verb="Clear"
      object={`the dropped casts of ${definition}`}
      question={`Clear the count of the dropped casts of ${definition}?`}
      body={{ operation: "servers.clearDroppedCasts", definition }}
    >
      The problem ends until a server of <code>{definition}</code> drops another cast. No dropped cast is sent again.
    </MutationButton>
  </>
)
