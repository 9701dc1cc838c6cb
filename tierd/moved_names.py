"""Keeps the old import paths of moved and renamed public names working. Nothing is imported until it is used.

Each row of the table starts with an old module, relative to `tierd`. A module that no longer exists is followed by the
module that replaces it. `Old=New` is a renamed name in that module, and `Old=other.module.New` is a name that went
elsewhere. Rows are only ever added, and tierd's own code uses the new names.
"""

import importlib
import sys
from collections.abc import Sequence
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

_TABLE = """
base.clock utc=format_utc
base.descriptors base.fd_limits for_sockets=max_client_sockets for_logs=max_open_log_files
base.descriptors for_remote_reads=max_remote_read_files
base.disk publish=write_atomically
base.errors Usage=UsageError
base.exits base.exit_codes exit_of=exit_code_for
base.logs base.log_output FactFormatter=KeyValueFormatter to_stderr=configure_logging Doubling=FailureLogThrottle
base.properties base.java_properties
base.session NOBODY=NO_SESSION
base.spans base.offset_ranges Awaited=PendingGap runs=merge_spans
config.access config.authorization Access=AccessSettings
config.checking config.verify_schedule window_of=parse_window Checking=VerifySchedule
config.contradictions config.validation contradictions=find_conflicts
config.coordination config.coordinators Groups=GroupSettings Transactions=TransactionSettings
config.draft config.problems Draft=SettingsDraft
config.explain config.summary adopted=explain_adopted cautions=find_warnings
config.kafka_config config.server_properties
config.kinds config.value_types Kind=ValueType Switch=Boolean Words=ChoiceSet
config.load Options=CommandLineOptions
config.model Http=HttpSettings Remote=RemoteSettings Cleaner=CleanerSettings Where=SettingField
config.places config.location_types Place=FilePath Places=FilePaths Bucket=BucketUrl
config.placing config.mode_defaults place=apply_mode_defaults
config.principal_rules Rule=MappingRule mapped=map_principal
config.problem config.problems Problem=SettingProblem quoted=quote_value
config.reload changes=find_changes taken=apply_live_settings
config.resolve config.topic_precedence InForce=EffectiveSetting
config.s3_rules config.validation s3_contradictions=find_s3_conflicts
config.section Readable=SettingType
config.topic config.topic_settings
config.topic_names problem=find_name_error
config.topic_rules config.topic_definitions
config.values config.model value_of=get_value shown=format_value
config.watch wants=is_topic_selected
remote.access remote.metadata.acl_quota_files
remote.archive_id remote.metadata.archive_id
remote.body remote.segment.chunk_decoder Body=ChunkDecoder body_of=create_chunk_decoder
remote.chunks remote.segment.chunk_index sealed_chunks=encrypted_chunks chunks_over=find_chunks
remote.documents remote.metadata.json_document OnRotten=OnCorrupt Document=DocumentCodec
remote.errors Damaged=TransferCorrupted
remote.extras remote.segment.user_metadata
remote.facts remote.features.bucket_config Rule=LifecycleRule BucketFacts=BucketConfig FactStore=BucketConfigSource
remote.facts facts_of=read_bucket_config warnings=bucket_warnings traps=lifecycle_warnings
remote.failures remote.status.failures
remote.file T=remote.file.store.T FileStore=remote.file.store.FileStore
remote.file_disk remote.file.bucket_directory mapped=map_os_errors Folders=BucketDirectory
remote.file_meta remote.file.object_metadata Meta=ObjectMeta belongs=is_meta_current
remote.file_names remote.file.key_paths PIECE_BYTES=NAME_PIECE_BYTES MORE=CONTINUATION_MARK children=list_children
remote.file_upload remote.file.multipart Name=CommitObject begin=create_upload begun=find_uploads drop=remove_upload
remote.frozen remote.features.glacier Thaw=GlacierState Cold=ColdObject Thawing=GlacierStatus FreezingStore=GlacierStore
remote.frozen freezing=as_glacier_store
remote.groups remote.metadata.group_offset_files
remote.heads remote.metadata.heads
remote.indexes remote.segment.index_bundle
remote.key_limits remote.key_length_limit
remote.keyring remote.segment.keyring load_ring=load_key_ring
remote.keys remote.object_keys PROBE=PROBE_PREFIX
remote.limits remote.wrappers.rate_limits Urgency=RequestPriority now_urgent=set_thread_priority urgent=request_priority
remote.limits Rate=Pacer ByteLimit=ByteRateLimit RequestLimit=RequestRateLimit Limits=RateLimits
remote.lines remote.metadata.json_lines A_LINE=MAX_ROWS_PER_LINE
remote.manifest remote.segment.manifest Encryption=ManifestEncryption with_data_key=replace_data_key
remote.memory remote.memory_store Hook=RequestHook
remote.meter remote.wrappers.metering ARCHIVE=NO_TOPIC Used=RequestUsage Totals=UsageTotals
remote.meter topic_of=create_topic_resolver Meter=UsageMeter
remote.metered remote.wrappers.metering
remote.nodes remote.metadata.node_reports
remote.oaep remote.segment.oaep
remote.open remote.store_factory Location=BucketLocation limits_of=create_limits change_limits=update_limits
remote.owner remote.metadata.claims Holder=ClaimHolder claimed_epochs=list_claimed_epochs newest_claim=read_newest_claim
remote.owner require_newest=check_not_fenced
remote.pages remote.metadata.head_pages A_PAGE=MAX_PAGE_ENTRIES fold=paginate by_page=group_by_page
remote.probe remote.s3.capability_probe
remote.ranges remote.byte_range
remote.readonly remote.wrappers.read_only
remote.reasons remote.status.remedies
remote.renewal remote.s3.credential_reloader QUIET_S=DEBOUNCE_S AGAIN_MS=MIN_RELOAD_INTERVAL_MS
remote.renewal files_of=find_credential_files Renewal=CredentialReloader
remote.reread remote.metadata.corrupt_read_retry reread=retry_if_corrupt
remote.retry remote.http.retry
remote.s3 T=remote.s3.store.T NOTHING=remote.s3.store.NO_PARAMS S3Features=remote.s3.store.S3Features
remote.s3 S3Store=remote.s3.store.S3Store S3Options=remote.s3.client.S3Options
remote.s3.connections CompleteHeadersResponse=remote.http.connections.CompleteHeadersResponse
remote.s3.request_body remote.http.request_body
remote.s3.responses is_same_etag=remote.http.conditional_put.is_same_etag
remote.s3.retry remote.http.retry
remote.s3.server_clock remote.http.server_clock
remote.s3.watchdog remote.http.watchdog
remote.s3_asked remote.s3.request_defaults Asked=RequestDefaults kind_of=object_kind
remote.s3_body remote.http.request_body body_of=create_body size_of=body_size
remote.s3_checksums remote.s3.checksums
remote.s3_client remote.s3.client http_headers=remote.s3.responses.http_headers
remote.s3_connections remote.s3.connections use_ours=install_connection_classes
remote.s3_connections WholeResponse=remote.http.connections.CompleteHeadersResponse
remote.s3_delete remote.s3.store Target=remote.s3.responses.DeleteTarget
remote.s3_errors remote.s3.error_mapping MAPPED=BODY_READ_ERRORS mapped=map_error
remote.s3_facts remote.s3.store
remote.s3_features remote.s3.capabilities
remote.s3_frozen remote.s3.store
remote.s3_put remote.s3.store
remote.s3_responses remote.s3.responses
remote.s3_upload remote.s3.store
remote.s3_versions remote.s3.store MOST=MAX_VERSIONS_PER_KEY
remote.server_clock remote.http.server_clock
remote.topic_ids remote.metadata.topic_ids
remote.topics remote.metadata.topic_files
remote.transform remote.segment.transform SEAL_BYTES=ENCRYPTION_OVERHEAD_BYTES Secret=SegmentCipher
remote.versions remote.features.versioning Version=ObjectVersion versioned=as_versioned_store
remote.view remote.status.views
remote.watchdog remote.http.watchdog LEAST_BYTES=MIN_PROGRESS_BYTES QUIET=STALL_TIMEOUTS LONGEST=MAX_ATTEMPT_TIMEOUTS
remote.watchdog AGAIN_WITHIN=RETRY_WINDOW_TIMEOUTS Watched=WatchedRequest why_hung=find_stall_reason
remote.watchdog waited=extend_deadline note=register_socket
remote.watched remote.wrappers.availability Calls=AvailabilityTracker WatchedUpload=MonitoredUpload
remote.watched WatchedStore=MonitoredStore
storage.aborted storage.segment.aborted_transactions torn_at=abort_open_transactions AbortedEntries=AbortedTransactions
storage.appending storage.log.append Appended=AppendResult SeedFiles=storage.log.remote_seed.SeedFiles
storage.appending stamp=apply_timestamp_type write_whole=write_batch
storage.appending set_aside=storage.log.remote_seed.quarantine_segments
storage.appending restart_empty=storage.log.remote_seed.reset_to_empty_segment
storage.ballast storage.fs.ballast is_scarce=is_low_on_space look=update_ballast keep=maintain_ballast
storage.batch storage.format.batch size_at=batch_size_at patch=assign_offset_and_epoch walk=iter_batches
storage.batch_check storage.format.batch_stream BatchCheck=IncrementalBatchCheck
storage.checkpoints storage.format.checkpoint_files
storage.compaction.batches storage.compaction.batch_cleaner Rules=CleaningRules
storage.compaction.cleaned_segment storage.compaction.segment_writer CleanedSegment=CleanedSegmentWriter
storage.compaction.cleaned_segment drop_files=remove_marked_files sweep_cleaned=remove_cleaned_files
storage.compaction.grouping storage.compaction.segment_grouping Sized=SizedSegment groups=group_segments
storage.compaction.job Source=SourceSegment
storage.compaction.kept storage.compaction.retained_records Kept=RetainedRecords kept_at=locate_retained_records
storage.compaction.keys storage.compaction.key_extraction Keys=BatchKeys quick_keys=extract_keys
storage.compaction.of_log storage.log.log_compaction Compaction=LogCompaction
storage.compaction.offset_map token=map_key Ranges=OffsetRanges
storage.compaction.plan storage.compaction.planner cleanable=find_cleanable_range
storage.compaction.raw storage.compaction.raw_records plain_payload=decompress_payload raw_records=parse_raw_records
storage.compaction.raw skip=skip_records longer=read_long_varint
storage.compaction.swap storage.compaction.segment_swap sources_of=find_source_segments
storage.compaction.transactions storage.compaction.transaction_tracker UNNAMED=UNINDEXED_ABORT
storage.compaction.transactions Transactions=TransactionTracker
storage.compaction.unfinished storage.recovery.leftover_files end_of=read_end_offset
storage.compression storage.format.compression PIECE_BYTES=CHUNK_BYTES pieces=decompress_chunks
storage.context storage.state.log_context
storage.database storage.fs.database BUSY_S=BUSY_TIMEOUT_S meanings=translate_errors set_aside=quarantine_database
storage.directory storage.logdir.log_directory
storage.directory_identity storage.fs.directory_identity
storage.dirlock storage.fs.directory_lock
storage.disk storage.fs.posix_disk
storage.doomed storage.logdir.partition_deletion Leaving=PendingDeletion Doomed=PartitionDeleter
storage.dump Fact=DumpValue Line=DumpLine
storage.epochs storage.format.checkpoint_files
storage.errors Repairing=RepairInProgress FlushPutOff=FlushDeferred
storage.fdcache storage.fs.fd_cache
storage.flush storage.log.flush Durability=FlushState
storage.folder_copy storage.logdir.partition_copy FolderCopy=PartitionCopy
storage.folders storage.fs.posix_disk make_folder=make_directory
storage.followed storage.external.followed_log FollowedLogs=FollowedLogPool InBucket=RemoteLogState
storage.followed_end storage.external.active_segment_tail GrowingEnd=ActiveSegmentTail
storage.followed_files storage.external.kafka_segments segments_in=list_kafka_segments look_for_aborts=detect_txn_index
storage.followed_files OthersIndexes=ExternalIndexCache context_for_others=make_read_only_context
storage.followed_files measure_closed=measure_closed_segment
storage.format_check storage.recovery.format_check
storage.gaps storage.state.offset_gaps Recorded=RecordedGaps Gaps=GapTracker merged=merge_gaps
storage.header storage.format.batch_header
storage.healing storage.log.remote_seed memory_of=load_seed recall=replay_from_seed
storage.health storage.fs.disk_failure WatchedDisk=MonitoredDisk WatchedFile=MonitoredFile
storage.hidden_timestamps storage.log.hidden_timestamps Check=TimestampCheck
storage.identity storage.fs.node_and_topic_ids identify=load_or_assign_identity topic_id_of=read_topic_id
storage.identity stand_in_id=placeholder_topic_id
storage.index storage.format.offset_index
storage.indexcache storage.segment.index_cache
storage.indexing storage.segment.sparse_index room_bytes=preallocated_index_bytes
storage.inspection storage.recovery.directory_inspection
storage.leftovers storage.recovery.leftover_files tidy=clean_up_leftovers drop_orphans=remove_orphaned_indexes
storage.legacy storage.format.legacy_messages
storage.lineage storage.state.leader_epoch_cache Lineage=LeaderEpochCache
storage.loader storage.recovery.log_loader Checkpoints=PartitionCheckpoints pending=estimate_recovery
storage.log Log=storage.log.log.Log
storage.log_read storage.segment.log_reader Head=BatchPosition is_latest=is_last_time_entry_valid
storage.log_read has_time=is_time_entry_valid heads=iter_batch_positions
storage.log_views storage.log.log
storage.look storage.log.record_validation SHORT_RECORDS=MAX_INLINE_RECORDS SHORT_BYTES=MAX_INLINE_BYTES
storage.look Look=RecordChecks Verdict=ValidationResult Looking=RecordValidator LongLook=ValidationDeferred
storage.look look_at=validate_records look_briefly=validate_records_inline look_at_bytes=validate_batch_bytes
storage.metadata storage.format.metadata_files
storage.names storage.format.file_names
storage.offset_files storage.logdir.offset_checkpoints OffsetFiles=OffsetCheckpoints PreparedFile=PreparedCheckpoint
storage.opening storage.recovery.log_loader THREADS=LOAD_THREADS Found=PartitionToLoad open_logs=load_logs
storage.producers storage.state.producer_state REMEMBERED_BATCHES=RETAINED_BATCHES WrittenBatch=BatchMetadata
storage.producers Producer=ProducerState Producers=ProducerStateManager
storage.progress storage.segment.load_progress OpeningStopped=LoadCancelled Progress=LoadProgress
storage.progress Meter=LoadProgressMeter
storage.readable storage.log.log ReadableLog=Log
storage.recall storage.recovery.producer_history recall=load_recent_batches
storage.records storage.format.records
storage.recovery OnBatch=storage.segment.index_rebuild.OnBatch Cut=storage.recovery.segment_recovery.Truncation
storage.recovery walk_segment=storage.segment.index_rebuild.walk_segment
storage.recovery build_indexes=storage.segment.index_rebuild.build_indexes
storage.recovery rebuild_indexes=storage.segment.index_rebuild.rebuild_indexes
storage.recovery cut_off=storage.recovery.segment_recovery.truncate_segment
storage.recovery Recovery=storage.recovery.segment_recovery.SegmentRecovery
storage.remaking storage.segment.index_rebuild Remade=StagedFiles RemadeIndexes=RebuiltIndexes
storage.remaking RemadeAborted=RebuiltTxnIndex remake=stage_rebuilt_indexes write_beside=stage_files
storage.remote_only storage.external.remote_only_log remote_only=make_remote_only_log
storage.repairs storage.segment.repair_queue Work=RepairWork Repair=RepairTask Repairs=RepairQueue
storage.replay storage.state.producer_state take_in=apply_batch
storage.reserve storage.fs.disk_reserve is_scarce=is_low_on_space
storage.retention Rule=RetentionRule Going=SegmentRemoval Staying=RetainedSegment total_going=plan_total_retention
storage.retention may_let_go=may_have_expired_segments local_going=plan_local_retention
storage.roll storage.log.roll remove_files=storage.segment.segment.remove_files
storage.scan storage.format.segment_scan
storage.segment Segment=storage.segment.segment.Segment Indexes=storage.segment.segment.SegmentIndexes
storage.segment read_indexes=storage.segment.segment.read_indexes read_aborted=storage.segment.segment.read_aborted
storage.segment is_sealed=storage.segment.segment.is_sealed tail_of=storage.segment.segment.read_index_tail
storage.segments storage.segment.segment_list Segments=SegmentList
storage.setaside storage.state.quarantine TXN_LISTED=TXN_INVENTORY_DIRECTORY SetAside=Quarantine
storage.settling storage.recovery.lazy_validation Told=OnRepaired settle=validate_closed_segment
storage.snapshot storage.format.snapshot_file
storage.snapshots storage.state.producer_snapshots Snapshots=ProducerSnapshots
storage.sparse storage.segment.sparse_index
storage.starts storage.logdir.offset_checkpoints LogStarts=LogStartCheckpoint StartMove=LogStartUpdate
storage.textfile storage.format.checkpoint_files number=parse_number
storage.timeindex storage.format.time_index
storage.timelookup storage.log.time_lookup Found=OffsetAndTimestamp Scan=TimestampScan
storage.trash storage.segment.delayed_deletion Trash=DelayedFileDeleter
storage.txn_listed storage.state.txn_index_inventory Listed=TxnIndexChecksum TxnListed=TxnIndexInventory
storage.txn_rebuild storage.recovery.txn_index_rebuild remake_aborted=rebuild_txn_index
storage.txnindex storage.format.txn_index
storage.validate storage.log.batch_validation
storage.varint storage.format.varint
storage.view Seed=LogSeed
storage.zstdframes storage.format.compression frame_end=zstd_frame_end
wire.api wire.api_versions
wire.control wire.generic_codec
wire.fetch MOST_ROWS=MAX_ROWS aborted_rows=encode_aborted
wire.fetch_shape wire.fetch_fast_path Asked=FetchVariables FetchShape=FetchTemplate learn=create_fetch_template
wire.frame wire.frame_buffer FIRST_BYTES=INITIAL_CAPACITY_BYTES STEADY_BYTES=STEADY_CAPACITY_BYTES
wire.primitives MOST_TAGS=MAX_TAGS named=require_non_null tags=check_tag_count rows_left=deduct_rows at_end=check_at_end
wire.produce MOST_ROWS=MAX_ROWS repeats=has_duplicate_partitions keyed=key_by_topic_id
wire.produce_shape wire.produce_fast_path ProduceShape=ProduceTemplate ProduceShapes=ProduceTemplateCache
wire.schema wire.schema_decoder Input=DecodeCursor Shape=FieldSpec shapes=field_specs reader=get_reader
"""

MOVED_MODULES: dict[str, str] = {}
MOVED_NAMES: dict[str, dict[str, str]] = {}
"""For each old module, the full new path of every name that is not simply found in its replacement."""


def install() -> None:
    """Load the table and register the import hook."""
    for row in _TABLE.strip().splitlines():
        old_module, *entries = f"tierd.{row}".split()
        names = MOVED_NAMES.setdefault(old_module, {})
        for old, _, new in (entry.partition("=") for entry in entries):
            if not new:
                MOVED_MODULES[old_module] = f"tierd.{old}"
            else:
                names[old] = f"tierd.{new}" if "." in new else f"{MOVED_MODULES.get(old_module, old_module)}.{new}"
    sys.meta_path.insert(0, _Finder())


def _resolve(old_module: str, name: str) -> object:
    names, replacement = MOVED_NAMES[old_module], MOVED_MODULES.get(old_module)
    if name in names:
        module, _, new_name = names[name].rpartition(".")
        return getattr(importlib.import_module(module), new_name)
    if name == "__all__":
        current = vars(importlib.import_module(replacement or old_module))
        return [*names, *(key for key in current if not key.startswith("_"))]
    if replacement and not name.startswith("__"):
        return getattr(importlib.import_module(replacement), name)
    raise AttributeError(f"module {old_module!r} has no attribute {name!r}")


class _Loader(SourceFileLoader):
    """Gives a module a `__getattr__` for its old names. A module that was replaced has no code of its own."""

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = partial(_resolve, self.name)
        if self.name not in MOVED_MODULES:
            super().exec_module(module)


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in MOVED_NAMES:
            return None
        spec = ModuleSpec(name, None) if name in MOVED_MODULES else PathFinder.find_spec(name, path)
        if spec is not None:
            spec.loader = _Loader(name, spec.origin or "")
        return spec
