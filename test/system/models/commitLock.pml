/*
 * The commit lock of one partition on PostgreSQL, and its early release (decisions 21, 38 and 39), with and without a synchronous
 * standby. Three clients run one transaction each. Client 0 writes X, client 1 reads X and writes Y, and client 2 only reads X.
 *
 * Each behaviour has up to FAULTS of these faults: the primary crashes and restarts, the standby is promoted, a wait for the standby
 * is cancelled, a statement fails, or a client dies or loses its connection while its commit continues or is still on its way.
 *
 * Results, notifications and flags concern only durable commits. The transactions are strictly serializable, each is applied at most
 * once, and each ends. The model assumes properties A to C of decision 39, and that versions never repeat (decision 38).
 *
 * Not modelled: groups of several requests, speculative reads, caller-managed transactions, trimming, polls, the creation of commit
 * markers, restores, the promotion of an asynchronous standby, and a former primary that keeps running.
 *
 * WITHOUT_LOCK violates assertion: the conflict check misses a commit that is not visible yet.
 * WITHOUT_MARKER_CONFLICT violates assertion: a call whose connection was lost is applied, and so is its retry.
 * WITHOUT_FLUSH_RECORD violates assertion: a transaction that has written no WAL does not wait for a flush.
 * WITHOUT_SYNCHRONOUS_CHECK violates assertion: a commit that releases its lock early is flagged before its flush.
 * WITHOUT_STANDBY_CHECK violates assertion: a flag becomes visible although the standby has not answered.
 * WITHOUT_LATER_NOTIFY violates assertion: the procedure notifies after a cancelled wait.
 * WITHOUT_WARNING_CHECK violates assertion: the client takes a cancelled wait for a successful flush.
 * WITHOUT_UNKNOWN_CODE violates assertion: an error after the early release is reported as a rollback.
 * WITHOUT_READ_CONFIRM violates assertion: a reader returns data that a crash can lose.
 * WITHOUT_MARKER_CONFIRM violates assertion: a retry finds its earlier commit, and reports it before it is durable.
 * WITHOUT_INCARNATION violates assertion: `confirm` succeeds for a commit that has been lost.
 * WITHOUT_READER_FLUSH violates ends: `confirm` waits for a flag that no writer will set.
 * WITHOUT_OWN_COMMIT violates ends: a session holds the lock while it waits for the COMMIT of a disconnected client.
 */
#ifndef FAULTS
#define FAULTS 2
#endif

#define READER 2
#define LOST 3

mtype = { COMMIT, APPLY, CONFIRM, FORCE_FLUSH, FLUSHING, REPLIED }
mtype = { OK, WARNING, RETRY, ROLLED_BACK, UNKNOWN }

/*
 * Each commit is a bit, and a later one is a higher bit. A version is the set of the commits up to it, so versions compare as numbers.
 * `flagged` is `backend/postgres/sql/readFunctions.ts` (durable_version).
 */
byte wal, visible, flushed, replicated, flagged, writtenBy[3]
byte nextCommit = 1, faults, ended
bool hasStandby, isLocked

/* Each client has a session, and LOST is one whose connection is lost. The sender of every `confirm` counts as READER. */
typedef Call { mtype stage, reply; byte sender, snapshot, version; bool isStale, holdsLock, setsFlag }
Call calls[4]

#define c calls[slot]
#define IS_DURABLE(commits) (((commits) & ~(hasStandby -> replicated : flushed)) == 0)
#define OLDEST(commits) ((commits) & -(commits))
#define MAY_FAIL (faults < FAULTS)

/* The commits that wrote what a client reads: X, and its commit marker, `store/transaction/retries/commitMarkers.ts` (write). */
#define READS(client) (writtenBy[0] | writtenBy[client])
#ifdef WITHOUT_MARKER_CONFLICT
#define READ_CONFLICTS (c.sender == 1 -> writtenBy[0] : 0)
#else
#define READ_CONFLICTS READS(c.sender)
#endif

/* `backend/postgres/sql/incarnationFunctions.ts` (verify_incarnation). A call is stale if its incarnation has ended. */
#ifdef WITHOUT_INCARNATION
#define IS_VERIFIED true
#else
#define IS_VERIFIED (!c.isStale)
#endif

/* `backend/postgres/sql/durabilityFunctions.ts` (IS_DURABLE_WHEN_VISIBLE), in a synchronous transaction. */
#ifdef WITHOUT_STANDBY_CHECK
#define MAY_FLAG true
#else
#define MAY_FLAG !hasStandby
#endif

inline setFlag() { assert(IS_DURABLE(c.version)); flagged = (c.version > flagged -> c.version : flagged) }
inline notify() { assert(IS_DURABLE(c.version)) }
inline unlock() { isLocked = isLocked && !c.holdsLock; c.holdsLock = false }
inline free() { c.stage = 0; c.reply = 0; c.sender = 0; c.isStale = false; c.snapshot = 0; c.version = 0; c.setsFlag = false }
inline fail(error) { unlock(); free(); c.stage = (slot == LOST -> 0 : REPLIED); c.reply = (slot == LOST -> 0 : error) }

/* The last COMMIT of a procedure returns. Its transaction becomes visible, and then releases the lock. */
inline finish() {
  visible = visible | c.version; unlock()
  if :: c.setsFlag -> setFlag(); c.setsFlag = false :: else fi
#ifdef WITHOUT_LATER_NOTIFY
  if :: c.sender != READER -> notify() :: else fi
#else
  if :: c.sender != READER && !hasStandby -> notify() :: else fi
#endif
  if :: slot == LOST -> free() :: else -> c.stage = REPLIED fi
}

proctype session(byte slot) {
end:
  do
  /* `backend/postgres/sql/commitFunctions.ts` (commitProcedure), `backend/postgres/sql/commitSteps.ts` (lockPartitions) */
  /* `backend/postgres/sql/commitConflicts.ts` (checkConflicts) */
  :: atomic { (c.stage == COMMIT || c.stage == CONFIRM) && !IS_VERIFIED -> fail(RETRY) }
  :: atomic {
      c.stage == COMMIT && IS_VERIFIED && !isLocked
#ifndef WITHOUT_LOCK
      isLocked = true; c.holdsLock = true
#endif
      if :: visible & ~c.snapshot & READ_CONFLICTS || c.snapshot & ~visible -> fail(RETRY) :: else -> c.stage = APPLY fi
    }
  /* The first COMMIT writes its record. Any commit may release early, which covers every choice that the code can make. */
  :: atomic {
#ifdef WITHOUT_OWN_COMMIT
      slot != LOST &&
#endif
      c.stage == APPLY
      assert(!(wal & writtenBy[c.sender]) && !((wal ^ c.snapshot) & READS(c.sender)))
      wal = wal | nextCommit; writtenBy[c.sender] = writtenBy[c.sender] | nextCommit; nextCommit = nextCommit << 1
      c.version = wal; c.snapshot = 0
      if
      :: c.setsFlag = MAY_FLAG; c.stage = FLUSHING
      :: visible = wal; unlock(); c.stage = FORCE_FLUSH
#ifdef WITHOUT_SYNCHRONOUS_CHECK
        if :: MAY_FLAG -> setFlag() :: else fi
#endif
      fi
    }
  /* `backend/postgres/sql/durabilityFunctions.ts` (confirmProcedure) */
  :: atomic { c.stage == CONFIRM && IS_VERIFIED && flagged >= c.snapshot -> c.snapshot = 0; c.stage = REPLIED; c.reply = OK }
#ifndef WITHOUT_READER_FLUSH
  :: atomic { c.stage == CONFIRM && IS_VERIFIED && flagged < c.snapshot -> c.snapshot = 0; c.version = visible; c.stage = FORCE_FLUSH }
#endif
  /* `backend/postgres/sql/durabilityFunctions.ts` (force_flush, mark_durable). A row that is locked is not flagged. */
  :: atomic {
      c.stage == FORCE_FLUSH -> c.stage = FLUSHING
      if :: c.setsFlag = MAY_FLAG :: skip fi
#ifdef WITHOUT_FLUSH_RECORD
      if :: !c.setsFlag -> c.reply = OK; finish() :: else fi
#endif
    }
  /* Only the wait for the standby can be cancelled. It follows the primary's own flush. */
  :: atomic {
      if
      :: c.stage == FLUSHING && IS_DURABLE(c.version) -> c.reply = OK
      :: c.stage == FLUSHING && hasStandby && !(c.version & ~flushed) && MAY_FAIL -> faults++; c.reply = WARNING
      fi
      finish()
    }
  /* A statement fails: `backend/postgres/common/errors.ts` (mayHaveCommitted). */
  :: atomic { c.stage == APPLY && MAY_FAIL -> faults++; fail(ROLLED_BACK) }
#ifdef WITHOUT_UNKNOWN_CODE
  :: atomic { c.stage == FORCE_FLUSH && MAY_FAIL -> faults++; fail(ROLLED_BACK) }
#else
  :: atomic { c.stage == FORCE_FLUSH && MAY_FAIL -> faults++; fail(UNKNOWN) }
#endif
  od
}

inline send(i, procedure, from) { calls[i].stage = procedure; calls[i].sender = from; calls[i].snapshot = visible }

/* `store/transaction/retries/retryLoop.ts` (retryLoop). `seen` has the commits whose writes the attempt has read. */
proctype client(byte slot) {
  byte seen
  bool isWriting, isInDoubt
attempt:
  /* `backend/postgres/sql/readFunctions.ts` (readFunction, unconfirmed_reads), `backend/postgres/driver/transaction.ts` (commit) */
  atomic {
    seen = visible & READS(slot); isWriting = slot != READER && !(seen & writtenBy[slot])
    if
    :: isWriting -> send(slot, COMMIT, slot)
    :: isWriting && !calls[LOST].stage && MAY_FAIL -> faults++; send(LOST, COMMIT, slot); fail(UNKNOWN)
#ifndef WITHOUT_READ_CONFIRM
    :: slot == READER && seen & ~flagged -> send(slot, CONFIRM, READER) /* `backend/postgres/driver/transaction.ts` (#confirmReads) */
#endif
#ifndef WITHOUT_MARKER_CONFIRM
    :: slot != READER && !isWriting && seen & ~flagged -> send(slot, CONFIRM, READER) /* `store/transaction/retries/attemptOutcome.ts` (recoverOrRun) */
#endif
    :: else -> goto succeed
    fi
  }
  /* `backend/postgres/commits/groupCommit.ts` (#commit, #fail),
     `backend/postgres/commits/durability.ts` (#queryDurability) */
  atomic {
    c.stage == REPLIED
#ifdef WITHOUT_WARNING_CHECK
    c.reply = (c.reply == WARNING -> OK : c.reply) /* `backend/postgres/connections/connection.ts` (STANDBY_WAIT_ROUTINE) */
#endif
    if
    :: c.reply == OK -> /* `backend/postgres/sql/durabilityFunctions.ts` (publishProcedure), which can fail or skip the row. */
      if :: hasStandby && IS_VERIFIED -> setFlag(); notify() :: skip fi
      seen = seen | c.version & writtenBy[slot]
    :: c.reply == ROLLED_BACK && !isInDoubt -> assert(!(wal & writtenBy[slot])); seen = 0
    :: c.reply != OK || !IS_VERIFIED -> /* A reply can outlive its incarnation: `backend/shared/timeline.ts` (lateCommitError). */
      isInDoubt = isInDoubt || isWriting && c.reply != RETRY && c.reply != ROLLED_BACK
      free(); seen = 0; isWriting = false; goto attempt
    :: c.reply == UNKNOWN || c.reply == WARNING -> seen = 0 /* The client gives up or has died. */
    fi
succeed:
    assert(IS_DURABLE(seen) && !(seen & ~visible)) /* Every later snapshot therefore contains what was reported. */
    free(); seen = 0; isWriting = false; isInDoubt = false; ended++
  }
}

/* The WAL is flushed and then replicated, in order. A crash or a promotion loses the rest of it, and ends every session. */
active proctype server() {
  byte slot
  atomic {
#ifndef WITHOUT_SYNCHRONOUS_CHECK /* That variant is safe with a standby, which its search would explore first. */
    if :: hasStandby = true :: skip fi
#endif
    run session(0); run session(1); run session(READER); run session(LOST); run client(0); run client(1); run client(READER)
  }
end:
  do
  :: atomic { flushed != wal -> flushed = flushed | OLDEST(wal & ~flushed) }
  :: atomic { hasStandby && replicated != flushed -> replicated = replicated | OLDEST(flushed & ~replicated) }
  :: atomic {
      MAY_FAIL -> faults++
      /* A promoted standby gets a standby of its own. A restarted primary shows commits that its standby lacks. */
      if :: hasStandby -> flushed = replicated :: skip fi
      wal = flushed; visible = flushed
      /* The flags of `publish` can be lost, and that of a transaction that was not visible yet can be recovered. */
      if :: flagged = (hasStandby -> 0 : flushed) :: skip fi
      /* A call that has not started reaches the new server, as it can through a pooler. */
      for (slot : 0 .. LOST) {
        if :: c.stage == APPLY || c.stage == FORCE_FLUSH || c.stage == FLUSHING -> fail(UNKNOWN) :: else fi
        c.isStale = c.stage == COMMIT || c.stage == CONFIRM || c.reply == OK
      }
      slot = 0
    }
  od
}

ltl ends { <> (ended == 3) }
